"""Shows the topic of another program to the rest of the kit as a log with one share (C13)."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from reliamq.logkit.catalog import LogStorage
from reliamq.logkit.codec import name_of, place_of, record_of
from reliamq.logkit.contract import BEYOND, Extent, ForeignStream, Log, Note, Record
from reliamq.logkit.history import history_of
from reliamq.logkit.share import Progress
from reliamq.logkit.status import LogStatus
from reliamq.parts.rules import Rule
from reliamq.spi import Finding, Foreign, GroupStatus, TopicSpec, return_topic

PREFIX = "foreign-"
"""Begins the places of a foreign topic, because an own topic of the same name has other shares and positions."""


class ForeignLog:
    """A `reliamq.logkit.Log` for one foreign topic.  Its notes and its long retries go to reliamq's own log."""

    def __init__(self, log: Log, stream: ForeignStream, topic: str, foreign: Foreign) -> None:
        self._log, self.stream, self._identify = log, stream, foreign.read
        self._return_topic, self.atomic = name_of(return_topic(topic)), log.atomic
        self.history = history_of(stream)

    @property
    def largest(self) -> int:
        return self._log.largest

    async def create(self, topics: Sequence[str]) -> None:
        await self._log.create([])

    async def inspect(self, topic: str) -> Mapping[str, Mapping[str, object]]:
        return await self.stream.inspect()

    async def append(self, topic: str, records: Sequence[Record]) -> Sequence[int | Exception]:
        """Store long retries in the return topic, so that the other program does not see them."""
        return await self._log.append(self._return_topic, records)

    async def read(self, topic: str, share: int, after: int) -> Sequence[Record]:
        messages = await self.stream.read(after)
        return [replace(record_of(self._identify(one), 0), position=position) for position, one in messages.items()]

    async def measure(self, topic: str, share: int, after: int) -> Extent:
        if after == BEYOND:  # a member only wants the broker's time
            return await self._log.measure(self._return_topic, share, after)
        return await self.stream.measure(after)

    async def trim(self, topic: str, share: int, position: int, stored_before: float) -> None:
        """Remove nothing, because the messages belong to the other program."""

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
    return place if place.startswith("dead.") else PREFIX + place  # all dead letters are searched together


OpenForeign = Callable[[str, Foreign], ForeignLog]


class JoiningStorage:
    """Declares and audits own and foreign topics; see `reliamq.spi.Storage`."""

    def __init__(self, own: LogStorage, open_foreign: OpenForeign, rules: Sequence[Rule]) -> None:
        self._own, self._open_foreign, self._rules = own, open_foreign, rules

    def _foreign(self, topics: Sequence[TopicSpec]) -> Sequence[tuple[TopicSpec, ForeignLog]]:
        return [(spec, self._open_foreign(spec.name, spec.foreign)) for spec in topics if spec.foreign]

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        # Foreign topics are checked first, so that a wrong name leaves no return topic behind
        joined = [(spec, log, await log.stream.join(reads=bool(spec.groups))) for spec, log in self._foreign(topics)]
        findings = list(await self._own.declare([spec for spec in topics if not spec.foreign]))
        for spec, log, oldest in joined:
            # A group knows where it began, so that it notices messages that are removed before its first worker runs
            places = [place_of("progress", spec.name, one.name, 0) for one in spec.groups if one.start == "earliest"]
            await log.write([Note(place, Progress(top=oldest).packed(), 0) for place in places])
            findings += await LogStorage(log, 1, self._rules).declare([spec])
        return findings

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        findings = list(await self._own.audit([spec for spec in topics if not spec.foreign]))
        for spec, log in self._foreign(topics):
            findings += [*await LogStorage(log, 1, self._rules).audit([spec]), *await log.stream.limits()]
        return list(dict.fromkeys(findings))  # each topic finds the same faults of a server


class JoiningStatus:
    """Reads the status of own and foreign topics; see `reliamq.spi.StatusReader`."""

    def __init__(self, log: Log, open_foreign: OpenForeign) -> None:
        self._log, self._open_foreign = log, open_foreign

    async def read(self, topics: Sequence[TopicSpec]) -> Sequence[GroupStatus]:
        logs = [(spec, self._open_foreign(spec.name, spec.foreign) if spec.foreign else self._log) for spec in topics]
        return [status for spec, log in logs for status in await LogStatus(log).read([spec])]
