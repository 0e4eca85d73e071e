"""Validates a requested number of partitions, and compares it with that of an existing topic."""

from collections.abc import Iterator

from reliamq.spi import ConfigurationError, Finding, Severity

PARTITION_COUNTS = (1, 2, 4, 8, 16, 32, 64)


def check_partition_count(topic: str, count: int) -> None:
    """Raise ConfigurationError unless a topic can have this number of partitions."""
    if count not in PARTITION_COUNTS:
        allowed = ", ".join(map(str, PARTITION_COUNTS))
        raise ConfigurationError(
            f"topic '{topic}': this broker does not support {count} partitions; use one of {allowed}"
        )


def partition_findings(topic: str, found: int, requested: int | None, *, reports_surplus: bool) -> Iterator[Finding]:
    """Yield a note if a topic has another number of partitions than the application has explicitly requested."""
    if requested is None or found == requested:
        return

    if found < requested:
        why = "The number applies only to a new topic, so fewer workers than intended consume in parallel."
        fix = f"Run: reliamq repartition MODULE:APP {topic} --partitions {requested}"
    elif reports_surplus:
        why = "A topic never loses partitions. Nothing is lost."
        fix = "Set 'partitions' to the existing number."
    else:
        return

    problem = f"the number of partitions is {found}, but should be {requested}"
    yield Finding(Severity.NOTE, f"topic {topic}", "shares", str(found), str(requested), why, fix, problem=problem)
