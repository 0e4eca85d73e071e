"""Keeps the dead letters of all topics in one table, with the original bytes and headers (C5).

If a group gave a message up several times, only the last time counts.
"""

from __future__ import annotations

import json
import logging
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import NamedTuple

from pydantic import TypeAdapter

from reliamq.parts.dead_letters import encode_each, facts_of, record_of
from reliamq.spi import DeadLetterRecord, Outcome
from reliamq_kafka.catalog.own_topics import DEAD_LETTERS_TOPIC, LARGEST_RECORD
from reliamq_kafka.catalog.tables import Row, Table, TableWriter, open_writer
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin, open_admin
from reliamq_kafka.wire.records import OURS, Headers, headers_of, message_of

__all__ = ["KafkaDeadLetters", "dead_letters_table", "open_dead_letters"]

logger = logging.getLogger("reliamq.kafka")
LONGEST_TEXT = 256 * 1024
KEY = OURS + "key"
NAME = TypeAdapter(tuple[str, str, str, str])


class Name(NamedTuple):
    """Identifies a dead letter by its message, the group, and the time when the group gave up."""

    topic: str
    group: str
    message_id: str
    died_at: str  # so that removing a dead letter never removes a newer one that is stored at the same moment

    @classmethod
    def of(cls, record: DeadLetterRecord) -> Name:
        return cls(record.message.topic, record.group, record.message.id, record.died_at.isoformat())

    @property
    def key(self) -> bytes:
        """The key of the dead letter's row in the table."""
        return json.dumps(self).encode()

    @property
    def identity(self) -> tuple[str, str, str]:
        """The topic, the group and the message id, without the time."""
        return self[:3]


class KafkaDeadLetters:
    """Stores, finds and removes the dead letters of all topics; see :class:`~reliamq.spi.DeadLetters`."""

    def __init__(self, table: Table, writer: TableWriter) -> None:
        self._table, self._writer = table, writer

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        """Store dead letters; see :meth:`reliamq.spi.DeadLetters.add`."""
        rows, outcomes = encode_each(records, _row, "a text of it cannot be stored")
        names = [records[index].message.id for index in rows]
        stored = await self._writer.write(list(rows.values()), names=names, deadline=deadline)
        outcomes |= dict(zip(rows, stored, strict=True))
        return [outcomes[index] for index in range(len(records))]

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        """Return the dead letters that match, in the order of storing; see :meth:`reliamq.spi.DeadLetters.find`."""
        # First only the keys are read, then the messages that match: memory never holds all messages
        last = {
            name.identity: offset
            for name, offset in await self._offsets()
            if (topic in (None, name.topic)) and (group in (None, name.group)) and message_id in (None, name.message_id)
        }
        wanted = set(last.values()) if limit > 0 else set()
        found: list[DeadLetterRecord] = []

        def take(row: Row) -> None:
            if row.offset in wanted and len(found) < limit:
                with _leaving_foreign_rows_alone(row.offset):
                    found.append(_record(row))

        if wanted:
            await self._table.read(take)
        return found

    async def remove(self, records: Sequence[DeadLetterRecord]) -> int:
        """Remove dead letters; see :meth:`reliamq.spi.DeadLetters.remove`."""
        if not records:
            return 0
        deaths: dict[tuple[str, str, str], list[Name]] = {}
        for name, _ in await self._offsets():
            deaths.setdefault(name.identity, []).append(name)
        asked = {Name.of(record) for record in records}
        doomed = [names for names in deaths.values() if names[-1] in asked]
        # The last death goes last: if this stops halfway, no earlier one counts again
        await self._writer.remove([name.key for names in doomed for name in names])
        return len(doomed)

    async def _offsets(self) -> Sequence[tuple[Name, int]]:
        """Return the name and the offset of each dead letter's row, in the order of storing."""
        names: list[tuple[Name, int]] = []
        for row in await self._table.rows(with_values=False):
            with _leaving_foreign_rows_alone(row.offset):
                names.append((Name(*NAME.validate_json(row.key)), row.offset))
        return names


@contextmanager
def _leaving_foreign_rows_alone(offset: int) -> Iterator[None]:
    """Log the error instead of raising it if the ``with`` block reads a row that reliamq did not write."""
    try:
        yield
    except (KeyError, ValueError, AttributeError) as error:  # a header is missing, wrong, or without a value
        why = type(error).__name__
        logger.error("%s: reliamq did not write what is at offset %d (%s)", DEAD_LETTERS_TOPIC, offset, why)


def _row(record: DeadLetterRecord) -> Row:
    facts = facts_of(record, longest=LONGEST_TEXT)
    del facts["died-at"]  # the row's key has it
    headers: Headers = headers_of(record.message)
    headers += [(OURS + name, text.encode()) for name, text in facts.items()]
    if record.message.key is not None:
        headers.append((KEY, record.message.key))
    return Row(Name.of(record).key, record.message.body, headers)


def _record(row: Row) -> DeadLetterRecord:
    name = Name(*NAME.validate_json(row.key))
    own = {key: value for key, value in row.headers if key.startswith(OURS)}
    message = message_of(name.topic, own.pop(KEY, None), row.value, row.headers)
    facts = {key.removeprefix(OURS): value.decode(errors="replace") for key, value in own.items()}
    return record_of(message, name.group, {**facts, "died-at": name.died_at})


def dead_letters_table(admin: Admin, settings: KafkaSettings) -> Table:
    """Return the table of dead letters.  Its topic need not exist yet."""
    return Table(admin, settings, DEAD_LETTERS_TOPIC, LARGEST_RECORD)


@asynccontextmanager
async def open_dead_letters(settings: KafkaSettings) -> AsyncIterator[KafkaDeadLetters]:
    """Open the dead letters for the ``with`` block, and create their table if it is missing.

    Raises BrokerUnavailable, NotPermitted.
    """
    async with open_admin(settings) as admin:
        table = dead_letters_table(admin, settings)
        await table.create()
        async with open_writer(table, settings) as writer:
            yield KafkaDeadLetters(table, writer)
