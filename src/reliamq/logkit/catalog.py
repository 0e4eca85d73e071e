"""Declares topics and groups as notes, audits them, and removes the messages that every group has finished."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from math import ceil

from reliamq.logkit.codec import name_of, pack, place_of, values_in
from reliamq.logkit.contract import Log, Note
from reliamq.logkit.history import Truncation, history_of
from reliamq.logkit.share import Progress
from reliamq.parts.rules import Audit, Rule
from reliamq.spi import Durability, Finding, GroupSpec, Severity, TopicSpec

MISSING = "existence", "missing", "declared", "It gets no messages.", "Start the application once."
LARGEST = Rule("largest payload", 2**19, "Many retries can stop a group.", "Raise the limit.", Severity.RISKS)
LARGEST_COUNTS = "The largest value that was ever declared counts.", "Ask for the same value in every application."


@dataclass(frozen=True, slots=True)
class Declared:
    """How a topic was declared.  retention: in seconds.  groups: the names of its groups, as in places."""

    shares: int
    retention: float
    max_message_bytes: int
    groups: frozenset[str] = frozenset()
    revision: int | None = 0


async def declared(log: Log, topic: str) -> Declared | None:
    """Return how a topic was declared, or None if it was not."""
    for note in await log.notes(place_of("topic", topic), 1):
        groups = frozenset(one.place.split(".")[2] for one in await log.notes(place_of("group", topic, None), 10**6))
        values = values_in(note)
        return Declared(values["shares"], values["retention"], values["max_message_bytes"], groups, note.revision)
    return None


async def progress_of(log: Log, topic: str, group: str, shares: Collection[int]) -> list[Note]:
    """Return the note with a group's progress in each share; revision 0 if there is none.  group: as in places."""
    # Each is read by itself, because a broker may never finish listing notes that keep changing
    places = [f"progress.{name_of(topic)}.{group}.{share}" for share in shares]
    return [note for place in places for note in await log.notes(place, 1) or [Note(place, Progress().packed(), 0)]]


async def surviving_progress(log: Log, topic: str, note: Note) -> tuple[Progress, Truncation | None]:
    """Return the progress in a note, rewound if the broker has lost records that the progress covers (S5)."""
    progress = Progress.read(note)
    share = int(note.place.rpartition(".")[2])
    truncation = await history_of(log).truncation(name_of(topic), share, progress.top, progress.stored_until)
    return progress if truncation is None else progress.rewound_to(truncation.position), truncation


async def trim(log: Log, topic: str, shares: Collection[int], now: float) -> None:
    """Remove the records that every group has finished and that are older than the retention (C9)."""
    if (known := await declared(log, topic)) is None:
        return
    notes = [await progress_of(log, topic, group, shares) for group in known.groups]
    if await declared(log, topic) == known:  # a group that was declared meanwhile may need the records
        for share, *of_groups in zip(shares, *notes, strict=True):
            finished = [(await surviving_progress(log, topic, note))[0].finished for note in of_groups]
            if position := min(finished, default=0):
                await log.trim(name_of(topic), share, position, now - known.retention)


class LogStorage:
    """Declares and audits topics; see `reliamq.spi.Storage`.

    Args:
        log: The broker.
        shares: How many partitions a new topic gets.
        rules: The rules of the audit.
        share_counts: Remembers the number of partitions of each declared topic. A lost topic gets the same number
            again, because running publishers still use it.
    """

    def __init__(
        self, log: Log, shares: int, rules: Sequence[Rule], share_counts: dict[str, int] | None = None
    ) -> None:
        self._log, self._shares, self._rules = log, shares, rules
        self._share_counts = {} if share_counts is None else share_counts

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        await self._log.create([name_of(spec.name) for spec in topics])
        findings: list[Finding] = []
        for spec in topics:
            known = await self._declare_topic(spec)
            self._share_counts[spec.name] = known.shares
            for group in spec.groups:
                if name_of(group.name) not in known.groups:
                    await self._declare_group(spec.name, group, known.shares)
            findings += self._differences(spec, known)
        return findings

    async def _declare_topic(self, spec: TopicSpec) -> Declared:
        """Create the note of a topic, or raise its limits.  Try again if another process was quicker."""
        shares = self._share_counts.get(spec.name, self._shares)
        while True:
            old = await declared(self._log, spec.name) or Declared(shares, 0, 0)
            retention = max(old.retention, spec.retention.total_seconds())
            largest = max(old.max_message_bytes, spec.max_message_bytes)
            new = replace(old, retention=retention, max_message_bytes=largest)
            content = pack({"shares": old.shares, "retention": retention, "max_message_bytes": largest})
            if new == old or all(await self._log.write([Note(place_of("topic", spec.name), content, old.revision)])):
                return new

    async def _declare_group(self, topic: str, group: GroupSpec, shares: int) -> None:
        """Store where a new group starts, and then the group.  What another process has stored stays."""
        for share in range(shares if group.start == "latest" else 0):
            extent = await self._log.measure(name_of(topic), share, 0)
            start = Progress(top=extent.end, stored_until=ceil(extent.now * 1000 + 1) * 10**6)
            await self._log.write([Note(place_of("progress", topic, group.name, share), start.packed(), 0)])
        await self._log.write([Note(place_of("group", topic, group.name), pack({"members": {}}), 0)])

    def _differences(self, spec: TopicSpec, known: Declared) -> Iterator[Finding]:
        for setting, found, asked, (why, fix) in (
            ("max_message_bytes", known.max_message_bytes, spec.max_message_bytes, LARGEST_COUNTS),
            ("retention", f"{known.retention:.0f} s", f"{spec.retention.total_seconds():.0f} s", LARGEST_COUNTS),
            ("shares", known.shares, self._shares, ("A topic keeps its shares.", "For others, use a new topic.")),
        ):
            if found != asked:
                yield Finding(Severity.NOTE, f"topic {spec.name}", setting, str(found), str(asked), why, fix)

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        findings = [finding for spec in topics for finding in await self._audit(spec)]
        return list(dict.fromkeys(findings))  # each topic finds the same faults of a server

    async def _audit(self, spec: TopicSpec) -> Sequence[Finding]:
        audit, known = Audit(spec.durability), await declared(self._log, spec.name)
        things = await self._log.inspect(name_of(spec.name))
        rules = [rule for rule in self._rules if rule.needed_for <= max(spec.durability, Durability.FSYNCED)]
        not_needed = {rule.setting for rule in self._rules} - {rule.setting for rule in rules}
        audit.check([LARGEST], {"the broker": {LARGEST.setting: self._log.largest}})
        for subject, values in things.items():
            unseen = {name: error for name, error in values.items() if isinstance(error, Exception)}
            audit.check(rules, {subject: {name: values[name] for name in values.keys() - unseen}})
            for name, error in unseen.items():
                if name not in not_needed:
                    audit.unseen(subject, name, "not told", str(error))
        if known is None:
            return [*audit.findings, Finding(Severity.RISKS, f"topic {spec.name}", *MISSING)]
        for group in spec.groups:
            if name_of(group.name) not in known.groups:
                audit.findings.append(Finding(Severity.RISKS, f"group {group.name} of topic {spec.name}", *MISSING))
        return [*audit.findings, *self._differences(spec, known)]
