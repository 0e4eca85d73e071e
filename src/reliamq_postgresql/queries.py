"""Runs the reads of notes and extents. The concurrent reads of all topics share one statement."""

import asyncio
from collections.abc import Hashable, Sequence
from contextlib import nullcontext
from typing import Any

from reliamq.runtime.client_cache import in_maintenance_job
from reliamq.runtime.combiner import Combiner
from reliamq_postgresql.pool import Pool

Row = tuple[Any, ...]


class Queries:
    """The reads of one log. They raise the errors of `Pool.run`."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._maintenance_lock = asyncio.Lock()
        self._combiner = Combiner(self._run_batch)

    async def run(self, statement: str, *values: object) -> list[Any]:
        """Run a read. All maintenance jobs together use one connection at a time, and leave the others to messages."""
        async with self._maintenance_lock if in_maintenance_job() else nullcontext():
            return await self._pool.run(statement, *values)

    async def combined(self, statement: str, requests: Sequence[Row], kind: Hashable = None) -> Sequence[list[Row]]:
        """Return the rows for each request.

        Args:
            statement: Takes an array for each field of the requests, and starts each row with the index of its request.
            requests: The values of the fields.
            kind: Only calls of the same kind share a statement, and so wait for each other.
        """
        return await self._combiner.call((statement, kind, in_maintenance_job()), *requests) if requests else ()

    async def _run_batch(self, key: tuple[str, Hashable, bool], requests: Sequence[Row]) -> list[list[Row]]:
        results: list[list[Row]] = [[] for _ in requests]
        for row in await self.run(key[0], *zip(*requests, strict=True)):
            results[row[0]].append(row[1:])
        return results

    async def aclose(self) -> None:
        await self._combiner.aclose()
