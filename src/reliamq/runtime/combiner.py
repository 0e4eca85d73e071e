"""Lets a client answer concurrent calls with one request."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass, field

from reliamq.runtime.tasks import end_tasks

__all__ = ["Combiner"]


@dataclass(slots=True)
class _Batch[Request, Result]:
    requests: list[Request]
    task: asyncio.Task[None] = field(init=False)
    answers: list[asyncio.Future[Sequence[Result] | Exception]] = field(default_factory=list)


class Combiner[Key: Hashable, Request, Result]:
    """Combines the calls that have the same key, and begin in the same iteration of the event loop.

    No call joins a request that was already sent, so its result reflects every write that was confirmed before it.

    Args:
        send: Takes a key and requests, and returns one result for each request. Every caller raises its errors.
        limit: A batch with this many requests accepts no further call.
    """

    def __init__(self, send: Callable[[Key, Sequence[Request]], Awaitable[Sequence[Result]]], limit: int = 512) -> None:
        self._send = send
        self._limit = limit
        self._unsent: dict[Key, _Batch[Request, Result]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def call(self, key: Key, *requests: Request) -> Sequence[Result]:
        """Return one result for each request. A batch is cancelled only if all its callers are."""
        batch = self._unsent.get(key)
        if batch is None or len(batch.requests) >= self._limit:
            batch = _Batch([])
            batch.task = asyncio.create_task(self._answer(key, batch))
            batch.task.add_done_callback(self._tasks.discard)
            self._tasks.add(batch.task)
            self._unsent[key] = batch

        start = len(batch.requests)
        batch.requests += requests
        batch.answers.append(asyncio.get_running_loop().create_future())
        try:
            results = await batch.answers[-1]
        except asyncio.CancelledError:
            if all(answer.cancelled() for answer in batch.answers):
                self._close(key, batch)
                if not batch.task.cancelling():
                    batch.task.cancel()
            raise

        if isinstance(results, Exception):
            raise results
        return results[start : start + len(requests)]

    def _close(self, key: Key, batch: _Batch[Request, Result]) -> None:
        if self._unsent.get(key) is batch:
            del self._unsent[key]

    async def _answer(self, key: Key, batch: _Batch[Request, Result]) -> None:
        if not batch.answers:  # an eager task factory has started this task within `call`
            await asyncio.sleep(0)
        self._close(key, batch)

        results: Sequence[Result] | Exception
        try:
            results = await self._send(key, batch.requests)
        except Exception as error:  # each caller raises it
            results = error

        for answer in batch.answers:
            if not answer.cancelled():
                answer.set_result(results)

    async def aclose(self) -> None:
        """Wait until the cancelled requests have ended. No call may be in progress."""
        await end_tasks(list(self._tasks))
