"""The dead-letter queue: a table in the broker's file that keeps the original bytes and headers (C5)."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Any

from reliamq.parts.dead_letters import facts_of, record_of
from reliamq.parts.paging import PAGE, remove_pages, unheard
from reliamq.spi import Confirmation, DeadLetterRecord, Outcome, Rejection, RejectionReason
from reliamq_embedded.database import Database
from reliamq_embedded.errors import StoreFailure
from reliamq_embedded.rows import MESSAGE_JSON, columns_of, message_of

__all__ = ["EmbeddedDeadLetters"]

MAX_TEXT_BYTES = 1 << 20
"""Reasons and tracebacks are truncated to this size."""

ADD = """
    INSERT INTO dead_letter (
        key, only_group, id, type, source, time, content_type, sequence, headers, body,
        topic, group_name, handler, reason, traceback, attempts, died_at, position
    )
    VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
    ON CONFLICT (topic, group_name, id) DO UPDATE SET
        (key, only_group, type, source, time, content_type, sequence, headers, body) = (
            excluded.key, excluded.only_group, excluded.type, excluded.source, excluded.time, excluded.content_type,
            excluded.sequence, excluded.headers, excluded.body
        ),
        (handler, reason, traceback, attempts, died_at, position) = (
            excluded.handler, excluded.reason, excluded.traceback, excluded.attempts, excluded.died_at,
            excluded.position
        )
"""

# One row per dead letter, because a single JSON array could exceed SQLite's maximum string length
FIND = f"""
    SELECT number, json_array(
        topic,
        group_name,
        json_object(
            'handler', handler, 'reason', reason, 'traceback', traceback,
            'attempts', attempts, 'died-at', died_at, 'position', position
        ),
        {MESSAGE_JSON}
    )
    FROM dead_letter m
    WHERE (:topic IS NULL OR topic = :topic)
        AND (:group IS NULL OR group_name = :group)
        AND (:id IS NULL OR id = :id)
        AND number > :after
    ORDER BY number
    LIMIT :limit
"""

REMOVE = """
    DELETE FROM dead_letter
    WHERE (topic, group_name, id, died_at) IN (
        SELECT
            json_extract(value, '$[0]'),
            json_extract(value, '$[1]'),
            json_extract(value, '$[2]'),
            json_extract(value, '$[3]')
        FROM json_each(?)
    )
"""


class EmbeddedDeadLetters:
    """The `reliamq.spi.DeadLetters` of the embedded broker."""

    def __init__(self, database: Database) -> None:
        self._database = database

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        """Store dead letters; see `reliamq.spi.DeadLetters.add`."""
        rows: list[tuple[Any, ...]] = []
        outcomes: list[Outcome] = []
        for record in records:
            try:
                rows.append(_columns(record))
                outcomes.append(Confirmation(record.message.id))
            except ValueError as error:
                detail = f"SQLite cannot store it: {error}"
                outcomes.append(Rejection(record.message.id, RejectionReason.INVALID, detail, error))

        try:
            # A cancellation does not stop the write. Adding the same records again replaces them.
            await self._database.write(lambda connection: connection.executemany(ADD, rows).rowcount, deadline=deadline)
        except StoreFailure as failure:
            return [failure.outcome(record.message.id) for record in records]
        return outcomes

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        """Return the dead letters that match, oldest first; see `reliamq.spi.DeadLetters.find`."""
        return list((await self._read(topic=topic, group=group, id=message_id, after=0, limit=max(0, limit))).values())

    async def scan(
        self, *, topic: str | None = None, group: str | None = None
    ) -> AsyncGenerator[Sequence[DeadLetterRecord], None]:
        """Yield the dead letters that match; see `reliamq.spi.PagedDeadLetters.scan`."""
        after = 0  # a replaced dead letter keeps its number
        while page := await self._read(topic=topic, group=group, id=None, after=after, limit=PAGE):
            yield list(page.values())
            if len(page) < PAGE:  # otherwise the scan would follow new dead letters forever
                return
            after = max(page)

    async def _read(self, **values: object) -> dict[int, DeadLetterRecord]:
        """Run `FIND` with these parameters, and return the dead letters by row number."""
        found = await self._database.read(lambda connection: connection.execute(FIND, values).fetchall())
        return {number: _record(*json.loads(row)) for number, row in found}

    async def remove(self, records: Sequence[DeadLetterRecord], *, progress: Callable[[int], None] = unheard) -> int:
        """Remove these dead letters; see `reliamq.spi.PagedDeadLetters.remove`."""
        return await remove_pages(records, self._remove, progress, PAGE)

    async def _remove(self, records: Sequence[DeadLetterRecord]) -> int:
        names = json.dumps(
            [(record.message.topic, record.group, record.message.id, record.died_at.isoformat()) for record in records]
        )
        return await self._database.write(lambda connection: connection.execute(REMOVE, (names,)).rowcount)


def _record(topic: str, group: str, facts: dict[str, str], *columns: Any) -> DeadLetterRecord:
    return record_of(message_of(topic, columns), group, facts)


def _columns(record: DeadLetterRecord) -> tuple[Any, ...]:
    """Return the parameters of `ADD` for a dead letter. Raises `ValueError` if SQLite cannot store it."""
    facts = facts_of(record, longest=MAX_TEXT_BYTES).values()
    return (*columns_of(record.message)[3:], record.message.topic, record.group, *facts)
