"""A pool of connections on which `WAIT` or `WAITAOF` can follow a write.

Both commands apply to the last write of their own connection, and succeed at once on a connection that has written
nothing (Redis documentation, "WAIT"). redis-py silently reconnects, which would turn a lost connection into a false
confirmation. These connections never reconnect.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

from hiredis import pack_command
from redis.exceptions import NoScriptError, ResponseError

from reliamq.spi import BrokerUnavailable
from reliamq_redis.scripts import Script
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.errors import CLIENT_ERRORS, is_permission_error, is_replica_error
from reliamq_redis.wire.servers import Address, Servers, open_servers, translate_error

__all__ = [
    "REPLY_MARGIN_SECONDS",
    "RequestInDoubt",
    "WriteConnection",
    "WritePool",
    "describe_replication",
    "open_lazy_pool",
    "open_write_pool",
]

REPLY_MARGIN_SECONDS = 0.1
"""The server stops waiting for replicas this long before the deadline, so that its reply arrives in time."""
WAIT_GRACE_SECONDS = 2.0
"""How much longer than the timeout of a `WAIT` the client waits for its reply."""
EARLY_REPLY_FRACTION = 0.1
"""The fraction of the timeout that goes to the `WAIT` before a `WAITAOF`."""
SERVER_TICK_MILLISECONDS = 100
"""An idle server notices a timeout up to this late. `REPLY_MARGIN_SECONDS` covers that for only one command."""
NOT_FSYNCED = -1
PROBE_KEY = "reliamq:nothing"
"""A key that never exists, because every real key has a hash tag."""


class RequestInDoubt(Exception):
    """The connection was lost or the request timed out. The server may have run the commands."""


class WriteConnection:
    """A connection on which one task at a time writes and then waits for replication.

    Every method that sends a command raises `RequestInDoubt` if no reply arrives.

    Attributes:
        lost: Whether the connection is closed.
    """

    def __init__(self, connection: Any, timeout: float) -> None:
        self._connection = connection
        self._timeout = timeout
        self._has_waitaof = False
        self._prepared_replicas = -1
        self.lost = False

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
        return _single_reply(await self.execute_many([command]))

    async def is_open(self) -> bool:
        """Return whether the connection can still be used, and close it if not."""
        is_open = False
        try:
            with suppress(*CLIENT_ERRORS):
                is_open = not await self._connection.can_read()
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
        return _single_reply(await self.run(script, [((key,), arguments)]))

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
        if self.lost:
            raise RequestInDoubt("the connection is closed")

        try:
            async with asyncio.timeout(seconds):
                # redis-py's encoder inspects every argument, which costs a sixth of the publishing time
                packed = b"".join([pack_command(tuple(command)) for command in commands])
                await self._connection.send_packed_command(packed, check_health=False)
                replies = [await self._read_reply() for _ in commands]

            # The server was demoted. Its host name may resolve to the new primary, so force a reconnect.
            if any(map(_contains_replica_error, replies)):
                await self.close()
            return replies
        except CLIENT_ERRORS as error:
            await self.close()
            raise RequestInDoubt(str(error) or f"no reply within {seconds:.1f} s") from error
        except BaseException:
            # After a cancellation, the next command would read this request's late reply as its own
            await self.close()
            raise

    async def _read_reply(self) -> Any:
        try:
            return await self._connection.read_response()
        except ResponseError as error:
            return error

    async def close(self) -> None:
        self.lost = True
        await self._connection.disconnect(nowait=True)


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
    """Describe the result of `WriteConnection.wait`, given how many replicas were required."""
    if acked == NOT_FSYNCED:
        return "the primary has not fsynced it yet"
    return f"the primary has it, but only {acked} of {replicas} replicas acknowledged it"


def _single_reply(replies: Sequence[Any]) -> Any:
    (reply,) = replies
    if isinstance(reply, Exception):
        raise reply
    return reply


class WritePool:
    """Lends each connection to one caller at a time, and keeps idle connections for reuse."""

    def __init__(self, servers: Servers, settings: RedisSettings) -> None:
        self.servers = servers
        self._settings = settings
        self._idle: dict[Address, list[WriteConnection]] = {}
        self._closed = False

    @asynccontextmanager
    async def lend(self, address: Address, replicas: int | None) -> AsyncIterator[WriteConnection]:
        """Lend a connection to a server. Raises `RequestInDoubt` or one of `CLIENT_ERRORS`.

        Args:
            address: The server.
            replicas: How many replicas the caller will wait for, or None if it will not wait.
        """
        connection = await self._acquire(address)
        try:
            await connection.prepare(replicas)
            yield connection
        finally:
            if self._closed:
                await connection.close()
            elif connection.lost:
                await self._close_idle(address)  # the server is probably down, so these are dead too
            else:
                self._idle.setdefault(address, []).append(connection)

    async def _acquire(self, address: Address) -> WriteConnection:
        while idle := self._idle.get(address):
            candidate = idle.pop()
            if await candidate.is_open():  # many servers close idle connections
                return candidate

        connection = self.servers.client(address).connection_pool.make_connection()
        try:
            async with asyncio.timeout(self._settings.request_timeout_seconds):
                await connection.connect()
        except BaseException:
            await connection.disconnect(nowait=True)
            raise
        return WriteConnection(connection, self._settings.request_timeout_seconds)

    async def run_durably(
        self, script: Script, calls: Sequence[tuple[Sequence[str], Sequence[Any]]], replicas: int | None, subject: str
    ) -> list[Any]:
        """Run calls of a script on their primaries, wait until the writes are durable, and return the replies in order.

        Args:
            script: The script.
            calls: The keys and arguments of each call.
            replicas: How many replicas to wait for, or None not to wait.
            subject: Names the writes in an error.

        Raises:
            BrokerUnavailable: A write was not confirmed. Error replies and the errors of `lend` are raised too.
        """
        by_server: dict[Address, list[int]] = {}
        for index, (keys, _) in enumerate(calls):
            by_server.setdefault(await self.servers.primary_for(keys[0]), []).append(index)

        results: dict[int, Any] = {}
        for address, indexes in by_server.items():
            async with self.lend(address, replicas) as connection:
                replies = await connection.run(script, [calls[index] for index in indexes])
                results |= {index: _single_reply([reply]) for index, reply in zip(indexes, replies, strict=True)}
                if replicas is None:
                    continue

                acked = _single_reply([await connection.wait(replicas, self._settings.request_timeout_seconds)])
                if acked < replicas:
                    detail = f"{subject} was not confirmed: {describe_replication(acked, replicas)}"
                    raise BrokerUnavailable(self._settings.url, detail)

        return [results[index] for index in range(len(calls))]

    async def check_permissions(self, probes: Sequence[str]) -> None:
        """Check that the ACL allows some commands, and waiting for replicas.

        Args:
            probes: Sample commands that have no effect. `_` stands for a key that does not exist.

        Raises:
            NotPermitted: A command is denied.
        """
        try:
            (address, *_) = await self.servers.primaries()
            async with self.lend(address, None) as connection:
                for reply in await connection.execute_many([probe.replace("_", PROBE_KEY).split() for probe in probes]):
                    # Only a denied command counts. A denied probe key says nothing about the real keys.
                    if isinstance(reply, ResponseError) and is_permission_error(reply) and " run " in str(reply):
                        raise reply
                await connection.prepare(self._settings.replicas)
        except (*CLIENT_ERRORS, BrokerUnavailable, RequestInDoubt) as error:
            if is_permission_error(error):  # other errors surface in the caller's own commands
                raise translate_error(self._settings, "starting", error) from error

    async def _close_idle(self, address: Address) -> None:
        for connection in self._idle.pop(address, ()):
            await connection.close()

    async def close(self) -> None:
        """Close the idle connections now, and each lent connection when it is returned."""
        self._closed = True
        for address in tuple(self._idle):
            await self._close_idle(address)


@asynccontextmanager
async def open_lazy_pool(settings: RedisSettings) -> AsyncIterator[WritePool]:
    """Open a pool without connecting to any server."""
    servers = Servers(settings)
    pool = WritePool(servers, settings)
    try:
        yield pool
    finally:
        try:
            await pool.close()
        finally:
            await servers.close()


@asynccontextmanager
async def open_write_pool(settings: RedisSettings, probes: Sequence[str] = ()) -> AsyncIterator[WritePool]:
    """Open a pool and run `WritePool.check_permissions` on `probes`. Also raises the errors of `open_servers`."""
    async with open_servers(settings) as servers:
        pool = WritePool(servers, settings)
        try:
            if probes:
                await pool.check_permissions(probes)
            yield pool
        finally:
            await pool.close()
