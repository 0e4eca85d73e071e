"""Keeps the dead letters of all topics in one table, with the original bytes and headers (C5).

If a group gave a message up several times, only the last time counts.
"""

from __future__ import annotations

import json
import logging
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager, contextmanager
from typing import NamedTuple

from pydantic import TypeAdapter

from reliamq.parts.dead_letters import encode_each, facts_of, record_of
from reliamq.parts.paging import pages_of, unheard
from reliamq.spi import DeadLetterRecord, Outcome
from reliamq_kafka.catalog.own_topics import DEAD_LETTERS_TOPIC, LARGEST_RECORD
from reliamq_kafka.catalog.tables import ROWS_AT_ONCE, Row, Table, TableWriter, open_writer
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
    """Stores, finds and removes the dead letters of all topics; see `reliamq.spi.DeadLetters`."""

    def __init__(self, table: Table, writer: TableWriter) -> None:
        self._table, self._writer = table, writer

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        """Store dead letters; see `reliamq.spi.DeadLetters.add`."""
        rows, outcomes = encode_each(records, _row, "a text of it cannot be stored")
        names = [records[index].message.id for index in rows]
        stored = await self._writer.write(list(rows.values()), names=names, deadline=deadline)
        outcomes |= dict(zip(rows, stored, strict=True))
        return [outcomes[index] for index in range(len(records))]

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        """Return the dead letters that match, in the order of storing; see `reliamq.spi.DeadLetters.find`."""
        oldest = deque[DeadLetterRecord](maxlen=max(0, limit))
        async with aclosing(self._latest(topic, group, message_id)) as pages:
            async for rows in pages:
                oldest.extendleft(_records(rows))
        return list(oldest)

    async def scan(
        self, *, topic: str | None = None, group: str | None = None
    ) -> AsyncGenerator[Sequence[DeadLetterRecord], None]:
        """Yield the dead letters that match, newest first; see `reliamq.spi.PagedDeadLetters.scan`."""
        async with aclosing(self._latest(topic, group, None)) as pages:
            async for rows in pages:
                for page in filter(None, map(_records, pages_of(rows))):
                    yield page

    async def _latest(
        self, topic: str | None, group: str | None, message_id: str | None
    ) -> AsyncGenerator[Sequence[Row], None]:
        """Yield the row of the last death of each message that matches, the last stored first."""
        seen = set[tuple[str, str, str]]()
        async with aclosing(self._table.newest_first()) as pages:
            async for rows in pages:
                page = []
                for name, row in _named(rows):
                    is_of_group = topic in (None, name.topic) and group in (None, name.group)
                    if is_of_group and message_id in (None, name.message_id) and name.identity not in seen:
                        seen.add(name.identity)
                        page.append(row)
                yield page

    async def remove(self, records: Sequence[DeadLetterRecord], *, progress: Callable[[int], None] = unheard) -> int:
        """Remove dead letters; see `reliamq.spi.PagedDeadLetters.remove`."""
        deaths, removed = await self._deaths() if records else {}, 0
        for page in pages_of(records, ROWS_AT_ONCE):
            asked = [name for name in dict.fromkeys(map(Name.of, page)) if deaths.get(name.identity, [])[:1] == [name]]
            # The last death goes last: if this stops halfway, no earlier one counts again
            await self._writer.remove([one.key for name in asked for one in reversed(deaths.pop(name.identity))])
            removed += len(asked)
            progress(len(page))
        return removed

    async def _deaths(self) -> dict[tuple[str, str, str], list[Name]]:
        """Return the names of the rows of each message and group, the last stored first."""
        deaths: dict[tuple[str, str, str], list[Name]] = {}
        async with aclosing(self._table.newest_first()) as pages:
            async for rows in pages:
                for name, _ in _named(rows):
                    deaths.setdefault(name.identity, []).append(name)
        return deaths


def _named(rows: Iterable[Row]) -> Sequence[tuple[Name, Row]]:
    named = []
    for row in rows:
        with _leaving_foreign_rows_alone(row.offset):
            named.append((Name(*NAME.validate_json(row.key)), row))
    return named


def _records(rows: Iterable[Row]) -> Sequence[DeadLetterRecord]:
    records = []
    for row in rows:
        with _leaving_foreign_rows_alone(row.offset):
            records.append(_record(row))
    return records


@contextmanager
def _leaving_foreign_rows_alone(offset: int) -> Iterator[None]:
    """Log the error instead of raising it if the `with` block reads a row that reliamq did not write."""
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
    """Open the dead letters for the `with` block, and create their table if it is missing.

    Raises BrokerUnavailable, NotPermitted.
    """
    async with open_admin(settings) as admin:
        table = dead_letters_table(admin, settings)
        await table.create()
        async with open_writer(table, settings) as writer:
            yield KafkaDeadLetters(table, writer)
