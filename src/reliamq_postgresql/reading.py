"""Reads several partitions in one statement. An append usually wakes many readers at once, each for a few records."""

import asyncio
from operator import attrgetter
from typing import NamedTuple

from pydantic_core import from_json

from reliamq.logkit import Record
from reliamq.runtime.tasks import end_tasks
from reliamq_postgresql import statements
from reliamq_postgresql.pool import Pool

MAX_PARTITIONS_PER_STATEMENT = 16
"""Bounds the size of a result, which must arrive within the statement timeout."""


class _Request(NamedTuple):
    partition: int
    after: int
    result: asyncio.Future[list[Record] | Exception]


class Reader:
    """Combines the reads of one topic that begin in the same iteration of the event loop."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._unsent: dict[str, list[_Request]] = {}  # by topic
        self._tasks: set[asyncio.Task[None]] = set()

    async def read(self, topic: str, partition: int, after: int) -> list[Record]:
        """Return the next records of a partition, without waiting for new ones. Raises the errors of `Pool.run`."""
        requests = self._unsent.get(topic)
        if requests is None or len(requests) == MAX_PARTITIONS_PER_STATEMENT:
            requests = []
            self._unsent[topic] = requests
            # A separate task, so that cancelling one reader does not affect the others
            task = asyncio.create_task(self._answer(topic, requests))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        request = _Request(partition, after, asyncio.get_running_loop().create_future())
        requests.append(request)

        result = await request.result
        if isinstance(result, Exception):
            raise result
        return result

    async def _answer(self, topic: str, requests: list[_Request]) -> None:
        if self._unsent.get(topic) is requests:
            del self._unsent[topic]

        results: list[list[Record] | Exception]
        try:
            results = [*await self._fetch(topic, requests)]
        except Exception as error:  # each reader raises it
            results = [error] * len(requests)

        for request, result in zip(requests, results, strict=True):
            if not request.result.cancelled():
                request.result.set_result(result)

    async def _fetch(self, topic: str, requests: list[_Request]) -> list[list[Record]]:
        partitions = [request.partition for request in requests]
        positions = [request.after for request in requests]
        rows = await self._pool.run(statements.READ, topic, partitions, positions)

        records: list[list[Record]] = [[] for _ in requests]
        for index, position, key, attributes, body in rows:
            records[index].append(Record(partitions[index], key, from_json(attributes), body, position))

        # Sorted here, because the server would write a large result to disk in order to sort it
        return [sorted(found, key=attrgetter("position")) for found in records]

    async def aclose(self) -> None:
        """Cancel the statements that are still running. Their readers must have ended."""
        await end_tasks(list(self._tasks))
