"""Declares topics and groups as notes, audits them, and trims the records that every group has finished."""

from collections.abc import AsyncGenerator, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import ceil

from reliamq.logkit.codec import decode_name, encode_name, pack, place_of, unpack_values
from reliamq.logkit.contract import Log, Note, PagedNotes
from reliamq.logkit.fast_paths import fast_paths_of, for_each
from reliamq.logkit.history import Truncation, history_of
from reliamq.logkit.partition import CommittedState
from reliamq.parts.paging import pages_by_limit
from reliamq.parts.rules import Audit, Rule
from reliamq.runtime.text import describe_duration
from reliamq.spi import ConfigurationError, Durability, Finding, GroupSpec, Severity, TopicSpec

PARTITION_COUNTS = (1, 2, 4, 8, 16, 32, 64)
MISSING = ("existence", "missing", "declared", "It receives no messages.", "Start the application once.")
UNDECLARED = "it has not been declared"
PAYLOAD_RULE = Rule(
    "largest payload",
    2**19,
    "Many retries can stop a group.",
    "Raise the limit.",
    Severity.RISKS,
    problem="the payload limit is {found} bytes, but should be {required}",
)
LARGEST_APPLIES = ("The largest value that was ever declared applies.", "Use the same value in every application.")


@dataclass(frozen=True, slots=True)
class TopicDeclaration:
    """The stored declaration of a topic.

    Attributes:
        partitions: The number of partitions.
        retention: The retention in seconds.
        max_message_bytes: The maximum message size.
        groups: The names of its groups, encoded by `encode_name`.
        revision: The revision of the topic's note.
    """

    partitions: int
    retention: float
    max_message_bytes: int
    groups: frozenset[str] = frozenset()
    revision: int | None = 0


async def read_declaration(log: Log, topic: str) -> TopicDeclaration | None:
    """Return the stored declaration of a topic, or None if it is not declared."""
    for note in await log.notes(place_of("topic", topic), 1):
        group_notes = await log.notes(place_of("group", topic, None), 10**6)
        groups = frozenset(group_note.place.split(".")[2] for group_note in group_notes)
        values = unpack_values(note)
        return TopicDeclaration(
            values["shares"], values["retention"], values["max_message_bytes"], groups, note.revision
        )

    return None


async def _write_declaration(log: Log, topic: str, declaration: TopicDeclaration) -> bool:
    """Store a declaration. Return False if the topic's note no longer has its revision."""
    values = {
        "shares": declaration.partitions,
        "retention": declaration.retention,
        "max_message_bytes": declaration.max_message_bytes,
    }
    return all(await log.write([Note(place_of("topic", topic), pack(values), declaration.revision)]))


async def add_partitions(log: Log, topic: str, count: int, *, dry_run: bool) -> int:
    """Raise a topic's number of partitions, and return the number in effect; see `reliamq.spi.AddsPartitions`.

    A log needs no creation, and a group without stored progress reads it from the start, so one write does it all.
    """
    _check_partition_count(topic, count)
    while old := await read_declaration(log, topic):
        if dry_run or old.partitions >= count:
            return old.partitions
        if await _write_declaration(log, topic, replace(old, partitions=count)):
            return count

    raise ConfigurationError(f"topic '{topic}' does not exist; start an application that declares it")


def scan_notes(log: Log, pattern: str) -> AsyncGenerator[Sequence[Note]]:
    """Yield the matching notes of any log in pages; see `reliamq.logkit.contract.PagedNotes.scan_notes`."""
    if isinstance(log, PagedNotes):
        return log.scan_notes(pattern)
    return pages_by_limit(partial(log.notes, pattern), lambda note: (note.place, note.revision))


async def read_progress(log: Log, topic: str, group: str, partitions: Collection[int]) -> list[Note]:
    """Return a group's progress note for each partition, with revision 0 if there is none.

    The name of the group must already be encoded.
    """
    # The notes are read by key, because a broker may never finish listing notes that keep changing
    places = [f"progress.{encode_name(topic)}.{group}.{partition}" for partition in partitions]
    if isinstance(log, PagedNotes):
        found = {note.place: note for note in await log.notes_at(places)}
    else:
        found = {note.place: note for place in places for note in await log.notes(place, 1)}

    return [found.get(place) or Note(place, CommittedState().packed(), 0) for place in places]


async def surviving_progress(log: Log, topic: str, note: Note) -> tuple[CommittedState, Truncation | None]:
    """Return the progress in a note, rewound if the broker has lost records that the progress covers (S5)."""
    progress = CommittedState.read(note)
    partition = int(note.place.rpartition(".")[2])
    truncation = await history_of(log).truncation(encode_name(topic), partition, progress.top, progress.stored_until)
    return progress if truncation is None else progress.rewound_to(truncation.position), truncation


async def trim(log: Log, topic: str, partitions: Collection[int], now: float) -> None:
    """Delete the records that every group has finished and that are older than the retention (C9)."""
    if not partitions or (declaration := await read_declaration(log, topic)) is None:
        return

    partitions = await fast_paths_of(log).find_expired(encode_name(topic), partitions, now - declaration.retention)
    if not partitions:
        return

    notes = [await read_progress(log, topic, group, partitions) for group in declaration.groups]
    if (
        await read_declaration(log, topic) == declaration
    ):  # a group that was declared in the meantime may need the records
        for partition, *of_groups in zip(partitions, *notes, strict=True):
            finished = [(await surviving_progress(log, topic, note))[0].finished for note in of_groups]
            if position := min(finished, default=0):
                await log.trim(encode_name(topic), partition, position, now - declaration.retention)


def _check_partition_count(topic: str, count: int) -> None:
    """Raise ConfigurationError unless a topic can have this number of partitions."""
    if count not in PARTITION_COUNTS:
        allowed = ", ".join(map(str, PARTITION_COUNTS))
        raise ConfigurationError(
            f"topic '{topic}': this broker does not support {count} partitions; use one of {allowed}"
        )


def _partition_findings(topic: str, found: int, requested: int | None, *, reports_surplus: bool) -> Iterator[Finding]:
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


def _check_partition_counts(topics: Sequence[TopicSpec]) -> None:
    for spec in topics:
        if spec.partitions is not None:
            _check_partition_count(spec.name, spec.partitions)


class LogStorage:
    """Declares and audits topics; see `reliamq.spi.Storage`.

    Args:
        log: The broker.
        partitions: How many partitions a new topic gets, unless its specification says otherwise.
        rules: The rules of the audit.
        partition_counts: Remembers the number of partitions of each declared topic. A lost topic gets the same number
            again, because running publishers still use it.
        is_explicit: Whether the user has set `partitions`, so that a topic with another number is reported.
    """

    def __init__(
        self,
        log: Log,
        partitions: int,
        rules: Sequence[Rule],
        partition_counts: dict[str, int] | None = None,
        *,
        is_explicit: bool = False,
    ) -> None:
        self._log = log
        self._partitions = partitions
        self._is_explicit = is_explicit
        self._rules = rules
        self._partition_counts = {} if partition_counts is None else partition_counts

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        _check_partition_counts(topics)
        await self._log.create([encode_name(spec.name) for spec in topics])
        return [finding for findings in await for_each(self._log, self._declare, topics) for finding in findings]

    async def _declare(self, spec: TopicSpec) -> Sequence[Finding]:
        declaration = await self._declare_topic(spec)
        self._partition_counts[spec.name] = declaration.partitions
        for group in spec.groups:
            await self._store_name(spec.name, group.name)
            if encode_name(group.name) not in declaration.groups:
                await self._declare_group(spec.name, group, declaration.partitions)

        return list(self._differences(spec, declaration))

    async def _declare_topic(self, spec: TopicSpec) -> TopicDeclaration:
        """Create the note of a topic, or raise its limits. Retry if another process has written it first."""
        partitions = self._partition_counts.get(spec.name, spec.partitions or self._partitions)
        while True:
            old = await read_declaration(self._log, spec.name) or TopicDeclaration(partitions, 0, 0)
            retention = max(old.retention, spec.retention.total_seconds())
            largest = max(old.max_message_bytes, spec.max_message_bytes)
            new = replace(old, retention=retention, max_message_bytes=largest)
            if new == old or await _write_declaration(self._log, spec.name, new):
                return new

    async def _store_name(self, topic: str, group: str) -> None:
        """Store a name that the keys have only as a hash. Consumers of earlier versions overwrite the group's note."""
        place = place_of("name", topic, group)
        if decode_name(encode_name(group)) is None and not await self._log.notes(place, 1):
            await self._log.write([Note(place, pack({"name": group}), 0)])

    async def _declare_group(self, topic: str, group: GroupSpec, partitions: int) -> None:
        """Store the start position of a new group, and then the group. Existing notes are not overwritten."""
        for partition in range(partitions if group.start == "latest" else 0):
            extent = await self._log.measure(encode_name(topic), partition, 0)
            start = CommittedState(top=extent.end, stored_until=ceil(extent.now * 1000 + 1) * 10**6)
            await self._log.write([Note(place_of("progress", topic, group.name, partition), start.packed(), 0)])

        await self._log.write([Note(place_of("group", topic, group.name), pack({"members": {}}), 0)])

    def _differences(self, spec: TopicSpec, declaration: TopicDeclaration) -> Iterator[Finding]:
        for setting, found, required, (why, fix) in (
            ("max_message_bytes", declaration.max_message_bytes, spec.max_message_bytes, LARGEST_APPLIES),
            ("retention", describe_duration(declaration.retention), describe_duration(spec.retention), LARGEST_APPLIES),
        ):
            if found != required:
                yield Finding(Severity.NOTE, f"topic {spec.name}", setting, str(found), str(required), why, fix)

        requested = spec.partitions or (self._partitions if self._is_explicit else None)
        yield from _partition_findings(
            spec.name, declaration.partitions, requested, reports_surplus=spec.partitions != 1
        )

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        _check_partition_counts(topics)
        findings = [finding for of_topic in await for_each(self._log, self._audit, topics) for finding in of_topic]
        return list(dict.fromkeys(findings))  # the findings of a server are repeated for each topic

    async def _audit(self, spec: TopicSpec) -> Sequence[Finding]:
        audit = Audit(spec.durability)
        declaration = await read_declaration(self._log, spec.name)
        resources = await self._log.inspect(encode_name(spec.name))
        rules = [rule for rule in self._rules if rule.needed_for <= max(spec.durability, Durability.FSYNCED)]
        not_needed = {rule.setting for rule in self._rules} - {rule.setting for rule in rules}

        audit.check([PAYLOAD_RULE], {"the broker": {PAYLOAD_RULE.setting: self._log.largest}})
        for subject, values in resources.items():
            unreadable = {name: error for name, error in values.items() if isinstance(error, Exception)}
            audit.check(rules, {subject: {name: values[name] for name in values.keys() - unreadable}})
            for name, error in unreadable.items():
                if name not in not_needed:
                    audit.unseen(subject, name, "not reported", str(error))

        if declaration is None:
            return [*audit.findings, Finding(Severity.RISKS, f"topic {spec.name}", *MISSING, problem=UNDECLARED)]

        for group in spec.groups:
            if encode_name(group.name) not in declaration.groups:
                audit.findings.append(
                    Finding(Severity.RISKS, f"group {group.name} of topic {spec.name}", *MISSING, problem=UNDECLARED)
                )
        return [*audit.findings, *self._differences(spec, declaration)]
