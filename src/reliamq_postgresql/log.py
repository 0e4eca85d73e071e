"""Three PostgreSQL tables as a `reliamq.logkit.Log`."""

import asyncio
import json
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import nullcontext
from typing import Any

import asyncpg

from reliamq.logkit import Extent, Note, Record, Refused
from reliamq.logkit.history import History
from reliamq.parts.credentials import CredentialSource
from reliamq.parts.paging import PAGE
from reliamq.runtime.client_cache import in_maintenance_job
from reliamq.runtime.tasks import gather_all
from reliamq.spi import BrokerUnavailable, RejectionReason
from reliamq_postgresql import audit, statements
from reliamq_postgresql.notifications import Notifier
from reliamq_postgresql.pool import CommitInDoubt, Pool, Replication
from reliamq_postgresql.reading import Reader

TRIM_BATCH_SIZE = 5_000  # keeps transactions short


class PostgresqlLog:
    """See `reliamq.logkit.Log`. The arguments are those of `Pool`."""

    atomic = True
    largest = 64 * 2**20

    def __init__(
        self, url: str, dsns: Sequence[str], connections: int, replication: Replication, source: CredentialSource | None
    ) -> None:
        self._pool = Pool(url, dsns, connections, replication, source)
        self._notifier = Notifier(self._pool)
        self._reader = Reader(self._pool)
        self.history = History(lambda: self._pool.connects)
        self._maintenance_lock = asyncio.Lock()

    async def connect(self, count: int) -> None:
        """Grow the pool to this many connections, or to its maximum."""
        await gather_all(self._pool.run("SELECT 1") for _ in range(count))

    async def _query(self, statement: str, *values: object) -> list[Any]:
        """Run a read. All maintenance jobs together use one connection at a time, and leave the others to messages."""
        async with self._maintenance_lock if in_maintenance_job() else nullcontext():
            return await self._pool.run(statement, *values)

    async def create(self, topics: Sequence[str]) -> None:
        if (await self._pool.run(statements.COUNT_MISSING_TABLES))[0][0]:
            from reliamq_postgresql.tables import script  # imported late, because it loads SQLAlchemy

            await self._pool.run(script())

    async def inspect(self, topic: str) -> Mapping[str, Mapping[str, object]]:
        rows = await self._pool.run(audit.VALUES)
        return {f"server {self._pool.url}": audit.server_values(rows[0])}

    async def append(self, topic: str, records: Sequence[Record]) -> Sequence[int | Exception]:
        partitions = [record.share for record in records]

        counts = dict.fromkeys(sorted(partitions), 0)
        successors = [0] * len(records)  # for each record, how many records of the same partition follow it
        for index in reversed(range(len(records))):
            successors[index] = counts[partitions[index]]
            counts[partitions[index]] += 1

        columns = zip(*[(record.key, json.dumps(record.attributes), record.body) for record in records], strict=True)
        values = (topic, list(counts), list(counts.values()), partitions, successors, *columns)
        try:
            rows = await self._pool.run(statements.APPEND, *values, durable=True)
        except CommitInDoubt as error:
            return [error] * len(records)
        except BrokerUnavailable as error:
            is_full = isinstance(error.__cause__, asyncpg.DiskFullError)
            reason = RejectionReason.STORAGE_FULL if is_full else RejectionReason.UNAVAILABLE
            return [Refused(reason, str(error))] * len(records)

        ends = {row[0]: row[1] for row in rows}
        self._notifier.notify(topic, ends)
        return [ends[partition] - following for partition, following in zip(partitions, successors, strict=True)]

    async def read(self, topic: str, share: int, after: int) -> Sequence[Record]:
        end = await self._notifier.wait_for_records(topic, share, after)
        if end is None:
            return ()

        records = await self._reader.read(topic, share, after)
        if not records:  # all records up to the end have been trimmed
            await self._notifier.wait_for_records(topic, share, end)
        return records

    async def measure(self, topic: str, share: int, after: int) -> Extent:
        return Extent(*(await self._query(statements.MEASURE, topic, share, after))[0])

    async def trim(self, topic: str, share: int, position: int, stored_before: float) -> None:
        last = min(position, int(stored_before * 1e6))
        removed = TRIM_BATCH_SIZE
        while removed == TRIM_BATCH_SIZE:
            ((removed,),) = await self._pool.run(statements.TRIM, topic, share, last, TRIM_BATCH_SIZE)

    async def notes(self, pattern: str, limit: int) -> Sequence[Note]:
        return await self._notes(statements.NOTES, *_pattern_arguments(pattern), limit)

    async def scan_notes(self, pattern: str) -> AsyncGenerator[Sequence[Note], None]:
        after = ""
        while page := await self._notes(statements.NOTES_AFTER, *_pattern_arguments(pattern), after, PAGE):
            yield page
            if len(page) < PAGE:  # otherwise the scan would follow new notes forever
                return
            after = page[-1].place

    async def notes_at(self, places: Sequence[str]) -> Sequence[Note]:
        return await self._notes(statements.NOTES_AT, places)

    async def _notes(self, statement: str, *arguments: object) -> Sequence[Note]:
        try:
            return [Note(*row) for row in await self._query(statement, *arguments)]
        except BrokerUnavailable as error:
            if isinstance(error.__cause__, asyncpg.UndefinedTableError):
                return ()
            raise

    async def count(self, pattern: str) -> int:
        return int((await self._query(statements.COUNT, *_pattern_arguments(pattern)))[0][0])

    async def write(self, notes: Sequence[Note]) -> Sequence[int | None]:
        columns = (
            [note.place for note in notes],
            [note.content for note in notes],
            [note.revision for note in notes],
        )
        revisions = {row[0]: row[1] for row in await self._pool.run(statements.WRITE, *columns, durable=True)}
        return [revisions.get(note.place) for note in notes]

    async def aclose(self) -> None:
        await self._reader.aclose()
        await self._notifier.aclose()
        await self._pool.aclose()


def _pattern_arguments(pattern: str) -> tuple[str, str, str]:
    """Return the range of keys that can match a pattern, for the index scan, and the pattern for `LIKE`."""
    first, star, _ = pattern.partition("*")
    return first, first + ("\x7f" if star else ""), pattern.replace("_", r"\_").replace("*", "%")
