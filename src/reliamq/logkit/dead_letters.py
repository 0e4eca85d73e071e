"""Keeps each dead letter in a note.  A newer dead letter of the same message and group replaces the older one."""

import asyncio
import time
from collections.abc import Sequence

from reliamq.logkit.codec import message_of, pack, place_of, record_in, record_of, values_in
from reliamq.logkit.contract import Log, Note
from reliamq.parts import dead_letters
from reliamq.spi import BrokerUnavailable, ConfigurationError, Confirmation, DeadLetterRecord, InDoubt, Outcome

LONGEST = 2_000
"""The most bytes of a reason and of a traceback.  Even fully escaped, both fit into the publisher's reserve."""


class LogDeadLetters:
    """See :class:`reliamq.spi.DeadLetters`."""

    def __init__(self, log: Log) -> None:
        self._log = log

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        encoded, rejected = dead_letters.encode_each(records, _content, "UTF-8 cannot hold its text")
        contents = {_place(records[index]): encoded[index] for index in encoded}  # of two, the later one counts
        try:
            async with asyncio.timeout(deadline - time.monotonic()):
                await self._log.create([])
                await self._log.write([Note(place, content) for place, content in contents.items()])
        except (BrokerUnavailable, ConfigurationError, TimeoutError) as error:
            return [InDoubt(one.message.id, f"it is not confirmed: {error!r}", error) for one in records]
        return [rejected.get(index) or Confirmation(one.message.id) for index, one in enumerate(records)]

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        return [_read(note) for note in await self._log.notes(place_of("dead", topic, group, message_id), limit)]

    async def remove(self, records: Sequence[DeadLetterRecord]) -> int:
        found = [(one, note) for one in records for note in await self._log.notes(_place(one), 1)]
        same = {note.place: note.revision for one, note in found if _read(note).died_at == one.died_at}
        removed = await self._log.write([Note(place, b"", revision) for place, revision in same.items()])
        return len(removed) - removed.count(None)


def _place(dead: DeadLetterRecord) -> str:
    return place_of("dead", dead.message.topic, dead.group, dead.message.id)


def _content(dead: DeadLetterRecord) -> bytes:
    facts = {"topic": dead.message.topic, "group": dead.group, **dead_letters.facts_of(dead, longest=LONGEST)}
    return pack(facts, record_of(dead.message, 0))


def _read(note: Note) -> DeadLetterRecord:
    facts = values_in(note)
    return dead_letters.record_of(message_of(facts["topic"], record_in(note)), facts["group"], facts)
