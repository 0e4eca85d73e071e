"""Stores each dead letter in a note. A newer dead letter of the same message and group replaces the older one."""

import asyncio
import json
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from datetime import datetime

from reliamq.logkit.catalog import scan_notes
from reliamq.logkit.codec import message_of, pack, place_of, record_of, unpack_record, unpack_values
from reliamq.logkit.contract import Log, Note, PagedNotes
from reliamq.parts import dead_letters
from reliamq.parts.paging import PAGE, remove_pages, unheard
from reliamq.parts.tracebacks import shortened
from reliamq.spi import BrokerUnavailable, ConfigurationError, Confirmation, DeadLetterRecord, InDoubt, Outcome

MAX_REASON_BYTES = 2_000
"""The limit of a reason. Even fully escaped, a reason and a traceback this long fit the publisher's reserve."""
MAX_TRACEBACK_BYTES = 14_000
MAX_ESCAPED_TRACEBACK = 16_000
"""A traceback of ordinary text needs little escaping, so it may be longer."""


class LogDeadLetters:
    """See `reliamq.spi.DeadLetters` and `reliamq.spi.PagedDeadLetters`."""

    def __init__(self, log: Log) -> None:
        self._log = log

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        encoded, rejected = dead_letters.encode_each(records, _encode, "UTF-8 cannot hold its text")
        contents = {_place(records[index]): encoded[index] for index in encoded}  # of duplicates, the last is kept

        try:
            async with asyncio.timeout(deadline - time.monotonic()):
                await self._log.create([])
                await self._log.write([Note(place, content) for place, content in contents.items()])
        except (BrokerUnavailable, ConfigurationError, TimeoutError) as error:
            return [InDoubt(record.message.id, f"it is not confirmed: {error!r}", error) for record in records]

        return [rejected.get(index) or Confirmation(record.message.id) for index, record in enumerate(records)]

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        return [_decode(note) for note in await self._log.notes(place_of("dead", topic, group, message_id), limit)]

    async def scan(
        self, *, topic: str | None = None, group: str | None = None
    ) -> AsyncGenerator[Sequence[DeadLetterRecord], None]:
        async with aclosing(scan_notes(self._log, place_of("dead", topic, group, None))) as pages:
            async for notes in pages:
                if notes:
                    yield [_decode(note) for note in notes]

    async def _notes_at(self, places: Sequence[str]) -> Sequence[Note]:
        if isinstance(self._log, PagedNotes):
            return await self._log.notes_at(places)
        return [note for place in places for note in await self._log.notes(place, 1)]

    async def remove(self, records: Sequence[DeadLetterRecord], *, progress: Callable[[int], None] = unheard) -> int:
        return await remove_pages(records, self._remove, progress, PAGE)

    async def _remove(self, records: Sequence[DeadLetterRecord]) -> int:
        requested = dict.fromkeys((_place(record), record.died_at) for record in records)
        notes = await self._notes_at(list(dict.fromkeys(place for place, _ in requested)))
        revisions = {note.place: note.revision for note in notes if (note.place, _died_at(note)) in requested}

        results = await self._log.write([Note(place, b"", revision) for place, revision in revisions.items()])
        return len(results) - results.count(None)


def _place(record: DeadLetterRecord) -> str:
    return place_of("dead", record.message.topic, record.group, record.message.id)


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


def _died_at(note: Note) -> datetime:
    return datetime.fromisoformat(unpack_values(note)["died-at"])


def _decode(note: Note) -> DeadLetterRecord:
    facts = unpack_values(note)
    return dead_letters.record_of(message_of(facts["topic"], unpack_record(note)), facts["group"], facts)
