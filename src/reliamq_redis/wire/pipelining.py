"""Sends the commands of many tasks over a few connections.

Commands that are submitted together share one round trip, and one fsync on the server. No command is sent twice.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Any, NamedTuple

from hiredis import pack_command
from redis.asyncio import Redis
from redis.exceptions import ConnectionError as ClientConnectionError, ResponseError

from reliamq.parts.pause import wait_for_event
from reliamq.runtime.tasks import end_tasks, map_in_chunks
from reliamq_redis.wire.connections import Connection, ConnectionPool
from reliamq_redis.wire.errors import is_replica_error

__all__ = ["RequestQueue", "map_pipelined"]

PROGRESS_SECONDS = 0.1
"""Each reply restarts the timeout of its batch, but not more often than this."""
SLOW_SECONDS = 0.5
"""On a slower server, a queue keeps its only connection between batches. A lease could expire while another opens."""
CONCURRENT_CALLS = 128
CONCURRENT_LARGE_CALLS = 16
"""Enough to share round trips, but few enough that replies with whole entries take little memory."""


class _Request(NamedTuple):
    command: bytes
    reply: asyncio.Future[Any]
    parse_as: str | None


class RequestQueue:
    """Pipelines commands to one server. With one connection, they run in the order of submission.

    Args:
        client: Parses the replies.
        pool: Provides the connections.
        timeout: How many seconds a connection may go without a reply.
        connections: How many connections may be in use at once.

    Attributes:
        round_trip_seconds: How long the latest batch took.
    """

    def __init__(self, client: Redis, pool: ConnectionPool, timeout: float, *, connections: int) -> None:
        self._client = client
        self._pool = pool
        self._timeout = timeout
        self._max_senders = connections
        self.round_trip_seconds = 0.0
        self._queued = deque[_Request]()
        self._has_requests = asyncio.Event()
        self._senders = set[asyncio.Task[None]]()
        self._sender_count = 0  # a task stays in `_senders` for a moment after it has stopped taking requests

    def submit(self, *command: Any, parse_as: str | None = None) -> asyncio.Future[Any]:
        """Queue a command, and return a future of its raw reply or of one of `CLIENT_ERRORS`.

        If the future is cancelled, the command may still run. With a command's name in `parse_as`, the reply is
        converted as redis-py does for that command.
        """
        request = _Request(pack_command(command), asyncio.get_running_loop().create_future(), parse_as)
        self._queued.append(request)
        self._has_requests.set()

        if self._sender_count < self._max_senders:
            self._sender_count += 1
            sender = asyncio.create_task(self._send_queued(), name="Redis requests")
            self._senders.add(sender)
            sender.add_done_callback(self._senders.discard)
        return request.reply

    async def close(self) -> None:
        """Fail the requests that have no reply yet."""
        await end_tasks(self._senders)
        self._fail_all((), ClientConnectionError("the client is closed"))

    async def _send_queued(self) -> None:
        batch: Sequence[_Request] = ()
        try:
            while batch := self._take_batch():
                await self._send(batch)
        except Exception as error:  # the queued requests fail too, instead of waiting for another timeout
            self._fail_all(batch, error)
        except BaseException:
            self._fail_all(batch, ClientConnectionError("the client is closed"))
            raise
        finally:
            self._sender_count -= 1

    def _take_batch(self) -> Sequence[_Request]:
        """Take a part of the queue that leaves work for the other connections, without cancelled requests."""
        size = 1 + 2 * len(self._queued) // self._max_senders
        batch: list[_Request] = []
        while self._queued and len(batch) < size:
            request = self._queued.popleft()
            if not request.reply.done():
                batch.append(request)
        return batch

    async def _send(self, batch: Sequence[_Request]) -> None:
        connection = await self._pool.acquire()
        try:
            async with asyncio.timeout(self._timeout) as timeout:
                await self._exchange(connection, batch, timeout)
            if self._max_senders == 1 and self.round_trip_seconds > SLOW_SECONDS and not self._queued:
                self._has_requests.clear()
                await wait_for_event(self._has_requests, self._timeout)
        except BaseException:  # the next user would read a late reply as its own
            await connection.close()
            raise
        finally:
            await self._pool.release(connection)

    async def _exchange(self, connection: Connection, batch: Sequence[_Request], timeout: asyncio.Timeout) -> None:
        loop = asyncio.get_running_loop()
        sent_at = loop.time()
        restarted_at = sent_at
        is_demoted = False
        await connection.raw.send_packed_command(b"".join([request.command for request in batch]), check_health=False)

        for request in batch:
            try:
                if request.parse_as is None:
                    reply = await connection.raw.read_response()
                else:
                    reply = await self._client.parse_response(connection.raw, request.parse_as)
            except ResponseError as error:
                is_demoted = is_demoted or is_replica_error(error)
                _fail(request, error)
            else:
                if not request.reply.done():
                    request.reply.set_result(reply)

            if (now := loop.time()) > restarted_at + PROGRESS_SECONDS:
                restarted_at = now
                timeout.reschedule(now + self._timeout)

        self.round_trip_seconds = loop.time() - sent_at
        if is_demoted:  # the server's host name may resolve to the new primary by now
            await connection.close()

    def _fail_all(self, batch: Sequence[_Request], error: Exception) -> None:
        for request in (*batch, *self._queued):
            _fail(request, error)
        self._queued.clear()


def _fail(request: _Request, error: Exception) -> None:
    if not request.reply.done():
        request.reply.set_exception(error)


async def map_pipelined[Item, Result](
    function: Callable[[Item], Awaitable[Result]], items: Collection[Item], *, reads_entries: bool = False
) -> list[Result]:
    """Call a function on several items at a time, so that their commands share round trips. An error ends the rest."""
    return await map_in_chunks(function, list(items), CONCURRENT_LARGE_CALLS if reads_entries else CONCURRENT_CALLS)
