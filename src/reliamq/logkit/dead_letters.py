"""Stores each dead letter in a note. A newer dead letter of the same message and group replaces the older one.

The note's key ends with the message id, or with the qualified id if another message has that key. No pattern finds a
qualified id by its message id, so such a dead letter also gets an *index note*, which contains its key.
"""

import asyncio
import json
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing

from reliamq.logkit.catalog import scan_notes
from reliamq.logkit.codec import message_of, pack, place_of, record_of, unpack_record, unpack_values
from reliamq.logkit.contract import Log, Note, PagedNotes
from reliamq.parts import dead_letters
from reliamq.parts.identity import DeadLetterVersion, fingerprint_of, qualified_id, version_of
from reliamq.parts.paging import PAGE, pages_of, remove_pages, unheard
from reliamq.parts.tracebacks import shortened
from reliamq.spi import BrokerUnavailable, ConfigurationError, Confirmation, DeadLetterRecord, InDoubt, Outcome

MAX_REASON_BYTES = 2_000
"""The limit of a reason. Even fully escaped, a reason and a traceback this long fit the publisher's reserve."""
MAX_TRACEBACK_BYTES = 14_000
MAX_ESCAPED_TRACEBACK = 16_000
"""A traceback of ordinary text needs little escaping, so it may be longer."""

_Encoded = tuple[DeadLetterRecord, bytes]


class LogDeadLetters:
    """See `reliamq.spi.DeadLetters` and `reliamq.spi.PagedDeadLetters`."""

    def __init__(self, log: Log) -> None:
        self._log = log

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        encoded, rejected = dead_letters.encode_each(records, _encode, "UTF-8 cannot hold its text")
        latest = {_qualified_place(records[index]): (records[index], encoded[index]) for index in encoded}

        try:
            async with asyncio.timeout(deadline - time.monotonic()):
                await self._log.create([])
                await self._store(list(latest.values()))
        except (BrokerUnavailable, ConfigurationError, TimeoutError) as error:
            return [InDoubt(record.message.id, f"it is not confirmed: {error!r}", error) for record in records]

        return [rejected.get(index) or Confirmation(record.message.id) for index, record in enumerate(records)]

    async def _store(self, pending: Sequence[_Encoded]) -> None:
        """Write dead letters of distinct messages. The first round expects their plain keys to be free."""
        occupants: dict[str, Note] = {}
        while pending := await self._try_to_store(pending, occupants):
            notes = await self._notes_at(_plain_place(record) for record, _ in pending)
            occupants = {note.place: note for note in notes}

    async def _try_to_store(self, pending: Sequence[_Encoded], occupants: Mapping[str, Note]) -> Sequence[_Encoded]:
        """Write dead letters, and return those whose plain keys no longer hold what `occupants` says."""
        notes: dict[str, Note] = {}
        index_notes: list[Note] = []
        for record, content in pending:
            place = _plain_place(record)
            occupant = occupants.get(place)
            if occupant is None or fingerprint_of(_decode(occupant).message) == fingerprint_of(record.message):
                notes.setdefault(place, Note(place, content, 0 if occupant is None else occupant.revision))
            else:
                place = _qualified_place(record)
                notes[place] = Note(place, content)
                index_notes.append(Note(_index_place(record), place.encode()))

        written = {note.content for note in await self._write([*notes.values(), *index_notes])}
        return [(record, content) for record, content in pending if content not in written]

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        notes = list(await self._log.notes(place_of("dead", topic, group, message_id), limit))
        if message_id is not None:
            index_notes = await self._log.notes(place_of("dead-index", topic, group, message_id, None), limit)
            notes += await self._notes_at(note.content.decode() for note in index_notes)

        return sorted(map(_decode, notes), key=lambda record: record.died_at)[:limit]

    async def scan(
        self, *, topic: str | None = None, group: str | None = None
    ) -> AsyncGenerator[Sequence[DeadLetterRecord]]:
        async with aclosing(scan_notes(self._log, place_of("dead", topic, group, None))) as pages:
            async for notes in pages:
                if notes:
                    yield [_decode(note) for note in notes]

    async def remove(self, records: Sequence[DeadLetterRecord], *, progress: Callable[[int], None] = unheard) -> int:
        return await remove_pages(records, self._remove, progress, PAGE)

    async def _remove(self, records: Sequence[DeadLetterRecord]) -> int:
        found = await self._find_unchanged(records, _plain_place)
        others = [record for record in records if version_of(record) not in found]
        removed = await self._delete(found.values())
        return len(removed) + await self._remove_qualified(others)

    async def _remove_qualified(self, records: Sequence[DeadLetterRecord]) -> int:
        # An index note is written after its dead letter and read before it, so that of a newer one is never deleted
        index_notes = await self._notes_at(map(_index_place, records))
        found = await self._find_unchanged(records, _qualified_place)

        removed = {note.place for note in await self._delete(found.values())}
        await self._delete(note for note in index_notes if note.content.decode() in removed)
        return len(removed)

    async def _find_unchanged(
        self, records: Sequence[DeadLetterRecord], locate: Callable[[DeadLetterRecord], str]
    ) -> Mapping[DeadLetterVersion, Note]:
        """Return the notes that still hold exactly these dead letters."""
        stored = {version_of(_decode(note)): note for note in await self._notes_at(map(locate, records))}
        return {version: stored[version] for version in map(version_of, records) if version in stored}

    async def _notes_at(self, places: Iterable[str]) -> Sequence[Note]:
        distinct = list(dict.fromkeys(places))
        if isinstance(self._log, PagedNotes):
            return [note for page in pages_of(distinct) for note in await self._log.notes_at(page)]
        return [note for place in distinct for note in await self._log.notes(place, 1)]

    async def _delete(self, notes: Iterable[Note]) -> Sequence[Note]:
        return await self._write([Note(note.place, b"", note.revision) for note in notes])

    async def _write(self, notes: Sequence[Note]) -> Sequence[Note]:
        """Write notes, and return those whose condition held."""
        revisions = await self._log.write(notes) if notes else ()
        return [note for note, revision in zip(notes, revisions, strict=True) if revision is not None]


def _plain_place(record: DeadLetterRecord) -> str:
    return place_of("dead", record.message.topic, record.group, record.message.id)


def _qualified_place(record: DeadLetterRecord) -> str:
    return place_of("dead", record.message.topic, record.group, qualified_id(record.message))


def _index_place(record: DeadLetterRecord) -> str:
    message = record.message
    return place_of("dead-index", message.topic, record.group, message.id, fingerprint_of(message))


def _encode(record: DeadLetterRecord) -> bytes:
    facts = {
        "topic": record.message.topic,
        "group": record.group,
        **dead_letters.facts_of(record, longest=MAX_REASON_BYTES),
    }
    traceback = shortened(record.traceback, MAX_TRACEBACK_BYTES)
    if len(json.dumps(traceback)) <= MAX_ESCAPED_TRACEBACK:
        facts["traceback"] = traceback

    return pack(facts, record_of(record.message, 0))


def _decode(note: Note) -> DeadLetterRecord:
    facts = unpack_values(note)
    return dead_letters.record_of(message_of(facts["topic"], unpack_record(note)), facts["group"], facts)
