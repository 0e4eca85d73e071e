"""A pool of connections on which `WAIT` or `WAITAOF` can follow a write.

Both commands apply to the last write of their own connection, and succeed at once on a connection that has written
nothing (Redis documentation, "WAIT"). redis-py silently reconnects, which would turn a lost connection into a false
confirmation. These connections never reconnect.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Any
from weakref import WeakSet

from hiredis import pack_command
from redis.asyncio import Redis
from redis.exceptions import NoScriptError, ResponseError

from reliamq.runtime.errors import summarize_error
from reliamq.runtime.inactivity import inactivity_timeout, note_reply
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.runtime.pool_growth import PoolGrowth, TaskQueue
from reliamq.runtime.tasks import end_tasks
from reliamq_redis.scripts import Script
from reliamq_redis.wire.errors import CLIENT_ERRORS, is_replica_error

__all__ = ["Connection", "ConnectionPool", "RequestInDoubt", "describe_replication", "single_reply"]

logger = logging.getLogger("reliamq.redis")

WAIT_GRACE_SECONDS = 2.0
"""How much longer than the timeout of a `WAIT` the client waits for its reply."""
EARLY_REPLY_FRACTION = 0.1
"""The fraction of the timeout that goes to the `WAIT` before a `WAITAOF`."""
SERVER_TICK_MILLISECONDS = 100
"""An idle server notices a timeout up to this late. `REPLY_MARGIN_SECONDS` covers that for only one command."""
NOT_FSYNCED = -1
SPARE_CONNECTIONS = 2
"""A pool keeps this many unused connections however long it is idle, so that the next message need not connect."""
MAX_UNUSED_SECONDS = 30.0
"""Further connections are closed after this time."""


class RequestInDoubt(Exception):
    """The connection was lost or the request timed out. The server may have run the commands."""


class Connection:
    """A connection for one task at a time, which can write and then wait for replication.

    Every method that sends a command raises `RequestInDoubt` if no reply arrives.

    Attributes:
        raw: redis-py's connection. A caller that uses it must call `close` if a reply does not arrive.
        lost: Whether the connection is closed.
        unread: The number of replies that a cancelled request has left behind.
    """

    def __init__(self, raw: Any, timeout: float) -> None:
        self.raw = raw
        self._timeout = timeout
        self._has_waitaof = False
        self._prepared_replicas = -1
        self.lost = False
        self.unread = 0

    async def prepare(self, replicas: int | None) -> None:
        """Check that `wait` will work, before anything is written.

        Args:
            replicas: How many replicas the caller will wait for, or None if it will not wait.

        Raises:
            ResponseError: The server rejects the wait command.
        """
        if replicas is None or replicas <= self._prepared_replicas:
            return

        self._has_waitaof = await self._execute("COMMAND", "INFO", "WAITAOF") != [None]
        if self._has_waitaof:
            await self._execute("WAITAOF", 0, 0, 1)
        elif replicas:
            await self._execute("WAIT", 0, 1)
        self._prepared_replicas = replicas

    async def _execute(self, *command: Any) -> Any:
        return single_reply(await self.execute_many([command]))

    async def is_open(self) -> bool:
        """Return whether the connection can still be used, and close it if not."""
        is_open = False
        try:
            with suppress(*CLIENT_ERRORS):
                is_open = not await self.raw.can_read()
        finally:
            if not is_open:
                await self.close()
        return is_open

    async def run(self, script: Script, calls: Sequence[tuple[Sequence[str], Sequence[Any]]]) -> list[Any]:
        """Pipeline several calls of a script, each given as its keys and arguments.

        Returns:
            The replies in order. An error reply is returned, not raised.
        """
        parameters = [(len(keys), *keys, *arguments) for keys, arguments in calls]
        replies = await self.execute_many([("EVALSHA", script.digest, *call) for call in parameters])

        uncached = [index for index, reply in enumerate(replies) if isinstance(reply, NoScriptError)]
        if uncached:  # these calls did not run; EVAL caches the script until the server restarts
            commands = [("EVAL", script.text, *parameters[index]) for index in uncached]
            for index, reply in zip(uncached, await self.execute_many(commands), strict=True):
                replies[index] = reply

        return replies

    async def run_once(self, script: Script, key: str, *arguments: Any) -> Any:
        """Run a script on one key and return its reply. An error reply is raised."""
        return single_reply(await self.run(script, [((key,), arguments)]))

    async def wait(self, replicas: int, seconds: float) -> Any:
        """Wait until enough replicas have acknowledged this connection's last write.

        With `WAITAOF`, a replica counts once it has fsynced the write. On older servers it counts once it has the
        write in memory.

        Args:
            replicas: How many replicas are enough. At most the number passed to `prepare`.
            seconds: The timeout.

        Returns:
            The number of replicas that acknowledged, `NOT_FSYNCED` if the primary itself has not fsynced the write, or
            the server's error.
        """
        milliseconds = max(1, int(seconds * 1000))
        if self._has_waitaof:
            *_, reply = await self.execute_many(_fsync_waits(replicas, milliseconds), seconds + WAIT_GRACE_SECONDS)
            if not isinstance(reply, list):
                return reply
            return int(reply[1]) if reply[0] else NOT_FSYNCED

        if not replicas:
            return 0
        (reply,) = await self.execute_many([("WAIT", replicas, milliseconds)], seconds + WAIT_GRACE_SECONDS)
        return reply

    async def execute_many(self, commands: Sequence[Sequence[Any]], seconds: float | None = None) -> list[Any]:
        """Pipeline commands, with a timeout of `seconds` or else `request_timeout_seconds`.

        Returns:
            The replies in order. An error reply is returned, not raised.
        """
        seconds = self._timeout if seconds is None else seconds
        if self.lost or self.unread:  # it would read a late reply as its own
            raise RequestInDoubt("the connection is closed")

        try:
            async with asyncio.timeout(seconds):
                # redis-py's encoder inspects every argument, which costs a sixth of the publishing time
                packed = b"".join([pack_command(tuple(command)) for command in commands])
                await self.raw.send_packed_command(packed, check_health=False)
                self.unread = len(commands)
                return await self.read_replies()
        except CLIENT_ERRORS as error:
            await self.close()
            raise RequestInDoubt(str(error) or f"no reply within {seconds:.1f} s") from error
        except BaseException as error:
            if not (self.unread and isinstance(error, asyncio.CancelledError)):
                await self.close()
            raise

    async def read_replies(self) -> list[Any]:
        """Return the unread replies. After one of `CLIENT_ERRORS`, the caller must close the connection."""
        replies = []
        while self.unread:
            try:
                replies.append(await self.raw.read_response(disconnect_on_error=False))
            except ResponseError as error:
                replies.append(error)
            self.unread -= 1
        note_reply()

        # The server was demoted. Its host name may resolve to the new primary, so force a reconnect.
        if any(map(_contains_replica_error, replies)):
            await self.close()
        return replies

    async def close(self) -> None:
        self.lost = True
        await self.raw.disconnect(nowait=True)


def _fsync_waits(replicas: int, milliseconds: int) -> list[tuple[str | int, ...]]:
    """Return the commands that wait for the replicas' fsync. Only the last reply counts.

    The primary asks its replicas once for each blocked command. A busy replica reads the write and that request
    together, replies before its fsync, and reports again only up to a second later. So `WAIT` takes the early reply,
    and `WAITAOF` asks again if it has to.
    """
    early = int(milliseconds * EARLY_REPLY_FRACTION)
    if not replicas or early < SERVER_TICK_MILLISECONDS:
        return [("WAITAOF", 1, replicas, milliseconds)]
    return [("WAIT", replicas, early), ("WAITAOF", 1, replicas, milliseconds - early - SERVER_TICK_MILLISECONDS)]


def _contains_replica_error(reply: Any) -> bool:
    if isinstance(reply, list):
        return any(map(_contains_replica_error, reply))
    return isinstance(reply, ResponseError) and is_replica_error(reply)


def describe_replication(acked: int, replicas: int) -> str:
    """Describe the result of `Connection.wait`, given how many replicas were required."""
    if acked == NOT_FSYNCED:
        return "the primary has not fsynced it yet"
    return f"the primary has it, but only {acked} of {replicas} replicas acknowledged it"


def single_reply(replies: Sequence[Any]) -> Any:
    """Return the only reply, or raise it if it is an error."""
    (reply,) = replies
    if isinstance(reply, Exception):
        raise reply
    return reply


class ConnectionPool:
    """Lends each connection to a server to one caller at a time, and keeps unused connections for reuse.

    If a caller is cancelled, its connection still finishes opening or reading, and then becomes unused. On a slow
    server, a caller with a deadline would otherwise never get past the handshake.

    Args:
        client: Creates the connections.
        timeout: The timeout of connecting, and of a request.
    """

    def __init__(self, client: Redis, timeout: float) -> None:
        self._client = client
        self._timeout = timeout
        self._unused = deque[tuple[Connection, float]]()  # with the time of their return
        self._connections = WeakSet[Connection]()
        self._growth = PoolGrowth(self, TaskQueue(), seconds=timeout, report=self._log_wait)
        self._throttle = LogThrottle()
        self._unfinished = set[asyncio.Task[Any]]()
        self._closed = False

    def has_open(self) -> bool:
        return any(not connection.lost for connection in self._connections)

    def has_idle(self) -> bool:
        return bool(self._unused)

    def _log_wait(self, error: Exception) -> None:
        if self._throttle.admit():
            logger.warning("cannot open another connection, so the open ones are shared: %s", summarize_error(error))

    async def acquire(self) -> Connection:
        """Return an open connection, which the caller must release. Raises one of `CLIENT_ERRORS`."""
        return await self._growth.acquire(self._take_or_connect)

    async def _take_or_connect(self) -> Connection:
        unused = self._unused
        while len(unused) > SPARE_CONNECTIONS + 1 and unused[0][1] < time.monotonic() - MAX_UNUSED_SECONDS:
            await unused.popleft()[0].close()

        while unused:
            candidate, _ = unused.pop()
            if await candidate.is_open():  # many servers close idle connections
                return candidate

        connecting = asyncio.create_task(self._connect(), name="Redis connection")
        try:
            await asyncio.wait({connecting})
        except asyncio.CancelledError:
            self._release_later(connecting)
            raise
        return connecting.result()

    async def _connect(self) -> Connection:
        raw = self._client.connection_pool.make_connection()
        try:
            async with inactivity_timeout(self._timeout):
                await raw.connect()
            note_reply()
        except BaseException:
            await raw.disconnect(nowait=True)
            raise

        connection = Connection(raw, self._timeout)
        self._connections.add(connection)
        return connection

    async def release(self, connection: Connection) -> None:
        """Take back a connection. If a reply to a command on `raw` is outstanding, it must have been closed."""
        if self._closed:
            await connection.close()
        elif connection.lost:
            await self.close_unused()  # the server is probably down or demoted, so these are useless too
        elif connection.unread:
            self._release_later(asyncio.create_task(self._discard_replies(connection), name="late Redis replies"))
        else:
            self._unused.append((connection, time.monotonic()))

    async def _discard_replies(self, connection: Connection) -> Connection:
        try:
            async with asyncio.timeout(self._timeout + WAIT_GRACE_SECONDS):
                await connection.read_replies()
        except BaseException:
            await connection.close()
            await self.close_unused()  # as in `release`
            raise
        return connection

    def _release_later(self, task: asyncio.Task[Connection]) -> None:
        def release(_: object) -> None:
            self._unfinished.discard(task)
            if task.cancelled():
                return
            if (error := task.exception()) is not None:  # the next caller reports a lasting failure
                logger.debug("a connection without a user has failed: %s", summarize_error(error))
            elif not task.result().lost:
                self._unused.append((task.result(), time.monotonic()))

        self._unfinished.add(task)
        task.add_done_callback(release)

    async def execute(self, command: tuple[Any, ...]) -> Any:
        """Run a command with no timeout, and return the raw reply. Raises one of `CLIENT_ERRORS`."""
        connection = await self.acquire()
        try:
            await connection.raw.send_packed_command(pack_command(command), check_health=False)
            reply = await connection.raw.read_response()
        except BaseException:  # not released, because a cancelled read says nothing about the other connections
            await connection.close()
            raise

        note_reply()
        await self.release(connection)
        return reply

    async def close_unused(self) -> None:
        while self._unused:
            await self._unused.pop()[0].close()

    async def close(self) -> None:
        """Close the unused connections now, and each lent connection when it is released."""
        self._closed = True
        await end_tasks(self._unfinished.copy())
        for connection in [connection for connection in self._connections if connection.unread]:
            await connection.close()
        await self.close_unused()
