"""Compares the number of a group's partitions with the number that the application has requested."""

from __future__ import annotations

from collections.abc import Sequence

from reliamq.spi import Finding, Severity, TopicSpec
from reliamq_rabbitmq.settings import RabbitmqSettings

__all__ = ["partition_findings"]


def partition_findings(settings: RabbitmqSettings, spec: TopicSpec, group: str, found: int) -> Sequence[Finding]:
    """Return a note if an existing group differs from an explicitly requested number. `found` is 0 if it is missing."""
    requested = spec.partitions or (settings.lanes if "lanes" in settings.model_fields_set else None)
    if not found or requested is None or found == requested or spec.partitions == 1 or spec.foreign is not None:
        return ()

    if found < requested:
        why = "The number applies only to a new topic, so fewer workers than intended consume in parallel."
        fix = f"Run: reliamq repartition MODULE:APP {spec.name} --partitions {requested}"
    else:
        why = "A group never loses partitions. Nothing is lost."
        fix = "Set 'partitions' to the existing number."

    subject = f"group {group} of topic {spec.name}"
    problem = f"the number of partitions is {found}, but should be {requested}"
    return [Finding(Severity.NOTE, subject, "lanes", str(found), str(requested), why, fix, "S1", problem=problem)]
