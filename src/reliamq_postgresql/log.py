"""Three tables of PostgreSQL as a `reliamq.logkit.Log`."""

import json
import time
from collections.abc import AsyncGenerator, Mapping, Sequence

import asyncpg
from pydantic_core import from_json

from reliamq.logkit import Extent, Note, Record, Refused
from reliamq.logkit.history import History
from reliamq.parts.paging import PAGE
from reliamq.spi import BrokerUnavailable, RejectionReason
from reliamq_postgresql import audit, statements
from reliamq_postgresql.news import News
from reliamq_postgresql.pool import Pool, Replication, Unanswered

TRIM_AT_ONCE = 5_000  # so that no transaction is long


class PostgresqlLog:
    """See `reliamq.logkit.Log`.  url: for errors.  dsns: for the client.  connections: how many to share."""

    atomic, largest = True, 64 * 2**20

    def __init__(self, url: str, dsns: Sequence[str], connections: int, replication: Replication) -> None:
        self._pool = Pool(url, dsns, connections, replication)
        self._news = News(self._pool)
        self.history = History(lambda: self._pool.connects)

    async def create(self, topics: Sequence[str]) -> None:
        if (await self._pool.run(statements.MISSING))[0][0]:
            from reliamq_postgresql.tables import script  # it loads SQLAlchemy

            await self._pool.run(script())

    async def inspect(self, topic: str) -> Mapping[str, Mapping[str, object]]:
        return {f"server {self._pool.url}": audit.values_of((await self._pool.run(audit.VALUES))[0])}

    async def append(self, topic: str, records: Sequence[Record]) -> Sequence[int | Exception]:
        began, shares = time.monotonic(), [record.share for record in records]
        added, later = dict.fromkeys(sorted(shares), 0), [0] * len(records)
        for index in reversed(range(len(records))):  # later: how many records of the same share follow
            later[index] = added[shares[index]]
            added[shares[index]] += 1
        columns = zip(*[(one.key, json.dumps(one.attributes), one.body) for one in records], strict=True)
        values = topic, [*added], [*added.values()], shares, later, *columns
        try:
            rows = await self._pool.run(statements.APPEND, *values, durable=True)
        except Unanswered as error:
            return [error] * len(records)
        except BrokerUnavailable as error:
            is_full = isinstance(error.__cause__, asyncpg.DiskFullError)
            reason = RejectionReason.STORAGE_FULL if is_full else RejectionReason.UNAVAILABLE
            return [Refused(reason, str(error))] * len(records)
        self._news.tell(topic, began)
        ends = {row[0]: row[1] for row in rows}
        return [ends[share] - following for share, following in zip(shares, later, strict=True)]

    async def read(self, topic: str, share: int, after: int) -> Sequence[Record]:
        if (end := await self._news.end_beyond(topic, share, after)) is None:
            return ()
        rows = await self._pool.run(statements.READ, topic, share, after)
        if not rows:  # all up to the end are removed
            await self._news.end_beyond(topic, share, end)
        return [Record(share, key, from_json(attributes), body, position) for position, key, attributes, body in rows]

    async def measure(self, topic: str, share: int, after: int) -> Extent:
        return Extent(*(await self._pool.run(statements.MEASURE, topic, share, after))[0])

    async def trim(self, topic: str, share: int, position: int, stored_before: float) -> None:
        last, removed = min(position, int(stored_before * 1e6)), TRIM_AT_ONCE
        while removed == TRIM_AT_ONCE:
            ((removed,),) = await self._pool.run(statements.TRIM, topic, share, last, TRIM_AT_ONCE)

    async def notes(self, pattern: str, limit: int) -> Sequence[Note]:
        return await self._notes(statements.NOTES, *_matching(pattern), limit)

    async def scan_notes(self, pattern: str) -> AsyncGenerator[Sequence[Note], None]:
        after = ""
        while page := await self._notes(statements.NOTES_AFTER, *_matching(pattern), after, PAGE):
            yield page
            if len(page) < PAGE:  # otherwise the scan would follow new notes for ever
                return
            after = page[-1].place

    async def notes_at(self, places: Sequence[str]) -> Sequence[Note]:
        return await self._notes(statements.NOTES_AT, places)

    async def _notes(self, statement: str, *arguments: object) -> Sequence[Note]:
        try:
            return [Note(*row) for row in await self._pool.run(statement, *arguments)]
        except BrokerUnavailable as error:
            if isinstance(error.__cause__, asyncpg.UndefinedTableError):
                return ()
            raise

    async def count(self, pattern: str) -> int:
        return int((await self._pool.run(statements.COUNT, *_matching(pattern)))[0][0])

    async def write(self, notes: Sequence[Note]) -> Sequence[int | None]:
        columns = [one.place for one in notes], [one.content for one in notes], [one.revision for one in notes]
        revisions = {row[0]: row[1] for row in await self._pool.run(statements.WRITE, *columns, durable=True)}
        return [revisions.get(note.place) for note in notes]

    async def aclose(self) -> None:
        await self._news.aclose()
        await self._pool.aclose()


def _matching(pattern: str) -> tuple[str, str, str]:
    """Return the first and the last place that can match a pattern, for the index, and the pattern for `LIKE`."""
    first, star, _ = pattern.partition("*")
    return first, first + ("\x7f" if star else ""), pattern.replace("_", r"\_").replace("*", "%")
