"""Reads and measures several partitions in one statement. An append usually wakes many readers at once."""

import asyncio
import time
from collections.abc import Collection, Sequence
from contextlib import nullcontext
from math import inf
from operator import attrgetter

from pydantic_core import from_json

from reliamq.logkit import Extent, Log, Record
from reliamq.logkit.fast_paths import FastPaths
from reliamq.runtime.combiner import Combiner
from reliamq.runtime.read_ahead import Account
from reliamq_postgresql import statements
from reliamq_postgresql.notifications import Notifier
from reliamq_postgresql.pool import Pool
from reliamq_postgresql.queries import Queries

MAX_PARTITIONS_PER_STATEMENT = 16
"""Bounds the size of a result, which must arrive within the statement timeout."""
MAX_BYTES_PER_PARTITION = 2 * 2**20
ACTIVE_SECONDS = 10.0


class Reader(FastPaths):
    """See `FastPaths`."""

    concurrency = 128  # concurrent calls share their statements

    def __init__(self, log: Log, pool: Pool, notifier: Notifier, queries: Queries) -> None:
        super().__init__(log)
        self._pool = pool
        self._notifier = notifier
        self._queries = queries
        self._reads = Combiner(self._fetch, MAX_PARTITIONS_PER_STATEMENT)
        # The backlogs of many topics must not delay the commits of progress, or publishers
        self._slots = asyncio.Semaphore(max(1, pool.size // 2))
        self._found_at = -inf

    @property
    def is_active(self) -> bool:
        """Whether records were read within the last `ACTIVE_SECONDS`."""
        return time.monotonic() < self._found_at + ACTIVE_SECONDS

    async def read(
        self, topic: str, partition: int, after: int, account: Account | None, until: float | None
    ) -> Sequence[Record]:
        end = await self._notifier.wait_for_records(topic, partition, after, until)
        if end is None:
            return ()

        max_bytes = min(max(1, account.room), MAX_BYTES_PER_PARTITION) if account else MAX_BYTES_PER_PARTITION
        with account.reserving(max_bytes) if account else nullcontext():
            (records,) = await self._reads.call(topic, (partition, after, max_bytes))

        if not records:  # all records up to the end have been trimmed
            await self._notifier.wait_for_records(topic, partition, end)
        return records

    async def _fetch(self, topic: str, requests: Sequence[tuple[int, int, int]]) -> list[list[Record]]:
        partitions, positions, limits = zip(*requests, strict=True)
        async with self._slots:
            rows = await self._pool.run(statements.READ, topic, partitions, positions, limits, urgent=self.is_active)
        if rows:
            self._found_at = time.monotonic()

        records: list[list[Record]] = [[] for _ in requests]
        for index, position, key, attributes, body in rows:
            records[index].append(Record(partitions[index], key, from_json(attributes), body, position))

        # Sorted here, because the server would write a large result to disk in order to sort it
        return [sorted(found, key=attrgetter("position")) for found in records]

    async def measure(self, topic: str, positions: Sequence[tuple[int, int]]) -> Sequence[Extent]:
        results = await self._queries.combined(statements.MEASURE, [(topic, *position) for position in positions])
        return [Extent(*row) for (row,) in results]

    async def find_expired(self, topic: str, partitions: Collection[int], stored_before: float) -> Collection[int]:
        extents = await self.measure(topic, [(partition, 0) for partition in partitions])
        return [
            partition
            for partition, extent in zip(partitions, extents, strict=True)
            if extent.first_at is not None and extent.first_at <= stored_before
        ]

    async def aclose(self) -> None:
        await self._reads.aclose()
