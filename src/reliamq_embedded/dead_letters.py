"""The dead-letter queue: a table in the broker's file that keeps the original bytes and headers (C5)."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import replace
from typing import Any

from reliamq.parts.dead_letters import facts_of, record_of
from reliamq.parts.identity import TENANT_HEADER, qualified_id
from reliamq.parts.paging import PAGE, remove_pages, unheard
from reliamq.spi import Confirmation, DeadLetterRecord, Outcome, Rejection, RejectionReason
from reliamq_embedded.database import Database
from reliamq_embedded.errors import StoreFailure
from reliamq_embedded.rows import MESSAGE_JSON, columns_of, message_of

__all__ = ["EmbeddedDeadLetters"]

MAX_TEXT_BYTES = 1 << 20
"""Reasons and tracebacks are truncated to this size."""
MESSAGE_COLUMNS = ("key", "only_group", "id", "type", "source", "time", "content_type", "sequence", "headers", "body")

# The column `id` has the qualified id if another message has the plain id, or if this message already has such a row
ADD = f"""
    INSERT INTO dead_letter (
        key, only_group, id, type, source, time, content_type, sequence, headers, body,
        topic, group_name, handler, reason, traceback, attempts, died_at, position
    )
    VALUES (
        :key,
        :only_group,
        iif(
            EXISTS (
                SELECT 1
                FROM dead_letter
                WHERE topic = :topic AND group_name = :group AND id IN (:id, :qualified_id) AND (
                    id = :qualified_id
                    OR (json_extract(headers, '$.{TENANT_HEADER}'), type, body) IS NOT (:tenant, :type, :body)
                )
            ),
            :qualified_id,
            :id
        ),
        :type, :source, :time, :content_type, :sequence, :headers, :body,
        :topic, :group, :handler, :reason, :traceback, :attempts, :died_at, :position
    )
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
        AND (:id IS NULL OR id = :id OR instr(id, :id || '#') = 1)
        AND number > :after
    ORDER BY number
    LIMIT :limit
"""

REMOVE = """
    DELETE FROM dead_letter
    WHERE (topic, group_name, id, type, died_at) IN (
        SELECT
            json_extract(value, '$[0]'),
            json_extract(value, '$[1]'),
            json_extract(value, '$[2]'),
            json_extract(value, '$[3]'),
            json_extract(value, '$[4]')
        FROM json_each(?)
    )
"""


class EmbeddedDeadLetters:
    """The `reliamq.spi.DeadLetters` of the embedded broker."""

    def __init__(self, database: Database) -> None:
        self._database = database

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        """Store dead letters; see `reliamq.spi.DeadLetters.add`."""
        rows: list[dict[str, Any]] = []
        outcomes: list[Outcome] = []
        for record in records:
            try:
                rows.append(_parameters(record))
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
        limit = max(0, limit)
        # The query also returns longer ids that merely look like qualified ones
        found = await self._read(topic=topic, group=group, id=message_id, after=0, limit=-1 if message_id else limit)
        return [record for record in found.values() if message_id in (None, record.message.id)][:limit]

    async def scan(
        self, *, topic: str | None = None, group: str | None = None
    ) -> AsyncGenerator[Sequence[DeadLetterRecord]]:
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
            [
                (record.message.topic, record.group, stored_id, record.message.type, record.died_at.isoformat())
                for record in records
                for stored_id in (record.message.id, qualified_id(record.message))
            ]
        )
        return await self._database.write(lambda connection: connection.execute(REMOVE, (names,)).rowcount)


def _record(topic: str, group: str, facts: dict[str, str], *columns: Any) -> DeadLetterRecord:
    message = message_of(topic, columns)
    if "#" in message.id:
        plain = replace(message, id=message.id.rpartition("#")[0])
        message = plain if qualified_id(plain) == message.id else message
    return record_of(message, group, facts)


def _parameters(record: DeadLetterRecord) -> dict[str, Any]:
    """Return the parameters of `ADD` for a dead letter. Raises `ValueError` if SQLite cannot store it."""
    message = record.message
    return {
        **dict(zip(MESSAGE_COLUMNS, columns_of(message)[3:], strict=True)),
        **{name.replace("-", "_"): text for name, text in facts_of(record, longest=MAX_TEXT_BYTES).items()},
        "topic": message.topic,
        "group": record.group,
        "tenant": message.headers.get(TENANT_HEADER),
        "qualified_id": qualified_id(message),
    }
