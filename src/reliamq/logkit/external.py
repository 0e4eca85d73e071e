"""Adapts an external topic to the rest of the kit, as a log with one partition (C13)."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from reliamq.logkit.catalog import LogStorage
from reliamq.logkit.codec import encode_name, place_of, record_of
from reliamq.logkit.contract import END_OF_LOG, Extent, ForeignStream, Log, Note, Record
from reliamq.logkit.fast_paths import for_each
from reliamq.logkit.history import history_of
from reliamq.logkit.partition import CommittedState
from reliamq.logkit.status import LogStatus
from reliamq.parts.rules import Rule
from reliamq.spi import Finding, Foreign, GroupStatus, TopicSpec, return_topic

PREFIX = "foreign-"
"""The prefix of an external topic's note keys. A regular topic of the same name has other partitions and positions."""


class ExternalLog:
    """A `reliamq.logkit.Log` for one external topic. Its notes and long retries are stored in reliamq's own log."""

    def __init__(self, log: Log, stream: ForeignStream, topic: str, external: Foreign) -> None:
        self._log = log
        self.stream = stream
        self._identify = external.read
        self._return_topic = encode_name(return_topic(topic))
        self.atomic = log.atomic
        self.history = history_of(stream)

    @property
    def largest(self) -> int:
        return self._log.largest

    async def create(self, topics: Sequence[str]) -> None:
        await self._log.create([])

    async def inspect(self, topic: str) -> Mapping[str, Mapping[str, object]]:
        return await self.stream.inspect()

    async def append(self, topic: str, records: Sequence[Record]) -> Sequence[int | Exception]:
        """Store long retries in the return topic, so that external consumers do not see them."""
        return await self._log.append(self._return_topic, records)

    async def read(self, topic: str, share: int, after: int) -> Sequence[Record]:
        messages = await self.stream.read(after)
        return [
            replace(record_of(self._identify(message), 0), position=position) for position, message in messages.items()
        ]

    async def measure(self, topic: str, share: int, after: int) -> Extent:
        if after == END_OF_LOG:  # the caller only needs the broker's time
            return await self._log.measure(self._return_topic, share, after)
        return await self.stream.measure(after)

    async def trim(self, topic: str, share: int, position: int, stored_before: float) -> None:
        """Delete nothing, because the messages belong to the external system."""

    async def notes(self, pattern: str, limit: int) -> Sequence[Note]:
        notes = await self._log.notes(_stored_at(pattern), limit)
        return [replace(note, place=note.place.removeprefix(PREFIX)) for note in notes]

    async def count(self, pattern: str) -> int:
        return await self._log.count(_stored_at(pattern))

    async def write(self, notes: Sequence[Note]) -> Sequence[int | None]:
        return await self._log.write([replace(note, place=_stored_at(note.place)) for note in notes])

    async def aclose(self) -> None:
        """Close nothing, because the backend closes the log."""


def _stored_at(place: str) -> str:
    return place if place.startswith("dead") else PREFIX + place  # all dead letters are searched together


OpenExternal = Callable[[str, Foreign], ExternalLog]


class ExternalAwareStorage:
    """Declares and audits regular and external topics; see `reliamq.spi.Storage`."""

    def __init__(self, own: LogStorage, open_external: OpenExternal, rules: Sequence[Rule]) -> None:
        self._own = own
        self._open_external = open_external
        self._rules = rules

    def _external(self, topics: Sequence[TopicSpec]) -> Sequence[tuple[TopicSpec, ExternalLog]]:
        return [(spec, self._open_external(spec.name, spec.foreign)) for spec in topics if spec.foreign]

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        # External topics are checked first, so that a wrong name leaves no return topic behind
        joined = [(spec, log, await log.stream.join(reads=bool(spec.groups))) for spec, log in self._external(topics)]
        findings = list(await self._own.declare([spec for spec in topics if not spec.foreign]))

        for spec, log, oldest in joined:
            # With a stored start position, a group notices messages that are deleted before its first worker runs
            groups = [group for group in spec.groups if group.start == "earliest"]
            places = [place_of("progress", spec.name, group.name, 0) for group in groups]
            await log.write([Note(place, CommittedState(top=oldest).packed(), 0) for place in places])
            findings += await LogStorage(log, 1, self._rules).declare([spec])

        return findings

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        findings = list(await self._own.audit([spec for spec in topics if not spec.foreign]))
        for spec, log in self._external(topics):
            findings += [*await LogStorage(log, 1, self._rules).audit([spec]), *await log.stream.limits()]
        return list(dict.fromkeys(findings))  # the findings of a server are repeated for each topic


class ExternalAwareStatus:
    """Reads the status of regular and external topics; see `reliamq.spi.StatusReader`."""

    def __init__(self, log: Log, open_external: OpenExternal) -> None:
        self._log = log
        self._open_external = open_external

    async def read(self, topics: Sequence[TopicSpec]) -> Sequence[GroupStatus]:
        return [status for statuses in await for_each(self._log, self._read_topic, topics) for status in statuses]

    async def _read_topic(self, spec: TopicSpec) -> Sequence[GroupStatus]:
        log = self._open_external(spec.name, spec.foreign) if spec.foreign else self._log
        return await LogStatus(log).read_topic(spec)
