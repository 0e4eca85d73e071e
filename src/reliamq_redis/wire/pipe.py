"""Connections for writing, called pipes, on which `WAIT` can follow a write.

`WAIT` asks whether replicas have the last write of its own connection.  On a connection that wrote nothing it says
"yes" (Redis documentation, WAIT).  redis-py would silently replace a connection that ended; a pipe never does.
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
from reliamq_redis.wire.errors import FAILURES, is_forbidden, is_of_replica
from reliamq_redis.wire.servers import Address, Servers, failure, open_servers

__all__ = ["ANSWER_SECONDS", "Pipe", "Pipes", "Unfinished", "in_words", "open_pipes"]

ANSWER_SECONDS = 0.1
"""How long before the deadline the server stops waiting for replicas, so that its answer still comes in time."""
MARGIN_SECONDS = 2.0
"""The time for the answer of a server after it has waited as long as asked."""
NOT_ON_DISK = -1
NOTHING = "reliamq:nothing"
"""A key that never exists, because all keys of reliamq have braces."""


class Unfinished(Exception):
    """Raised when the connection ended or no answer came.  The server may have run the commands."""


class Pipe:
    """A connection on which one task at a time writes and waits for replicas.  lost: the connection has ended."""

    def __init__(self, connection: Any, seconds: float) -> None:
        self._connection, self._seconds = connection, seconds
        self._to_disk = False  # the server can tell what is on disks (WAITAOF)
        self._waits_for = -1
        self.lost = False

    async def prepare(self, replicas: int | None) -> None:
        """Check, before anything is written, that the server will answer `wait`.

        replicas: how many the caller will wait for; None: it will not wait.  Raises Unfinished, and the server's error.
        """
        if replicas is None or replicas <= self._waits_for:
            return
        self._to_disk = await self._ask("COMMAND", "INFO", "WAITAOF") != [None]
        if self._to_disk:
            await self._ask("WAITAOF", 0, 0, 1)
        elif replicas:
            await self._ask("WAIT", 0, 1)
        self._waits_for = replicas

    async def _ask(self, *command: Any) -> Any:
        return _unless_refused(await self.ask_all([command]))

    async def is_open(self) -> bool:
        """Return whether the connection can still be used, and close it if not."""
        is_open = False
        try:
            with suppress(*FAILURES):
                is_open = not await self._connection.can_read()
        finally:
            if not is_open:
                await self.close()
        return is_open

    async def run(self, script: Script, calls: Sequence[tuple[Sequence[str], Sequence[Any]]]) -> list[Any]:
        """Run a script several times, and return the answers in order.  A server's error is returned, not raised.
        calls: the keys and the arguments for each time.  Raises Unfinished if the connection ends or no answer comes.
        """
        rests = [(len(keys), *keys, *arguments) for keys, arguments in calls]
        answers = await self.ask_all([("EVALSHA", script.digest, *rest) for rest in rests])
        unknown = [index for index, answer in enumerate(answers) if isinstance(answer, NoScriptError)]
        if unknown:  # the server has run none of these; it remembers the script until it starts again
            whole = [("EVAL", script.text, *rests[index]) for index in unknown]
            for index, answer in zip(unknown, await self.ask_all(whole), strict=True):
                answers[index] = answer
        return answers

    async def run_once(self, script: Script, key: str, *arguments: Any) -> Any:
        """Run a script on one key, and return the answer.  Raises Unfinished, and the server's error."""
        return _unless_refused(await self.run(script, [((key,), arguments)]))

    async def wait(self, replicas: int, seconds: float) -> Any:
        """Wait up to `seconds` until enough replicas have this connection's last write.  Return how many have it.

        Returns NOT_ON_DISK if the server's own disk does not have it, and the server's error if there is one.  A server
        without `WAITAOF` cannot tell what is on disks, and counts replicas that have the write in memory.
        replicas: how many are enough; at most the number that `prepare` was given.  Raises Unfinished.
        """
        milliseconds = max(1, int(seconds * 1000))
        if self._to_disk:  # then a replica counts when it has the write on its disk
            (answer,) = await self.ask_all([("WAITAOF", 1, replicas, milliseconds)], seconds + MARGIN_SECONDS)
            if not isinstance(answer, list):
                return answer
            return int(answer[1]) if answer[0] else NOT_ON_DISK
        if not replicas:
            return 0
        (answer,) = await self.ask_all([("WAIT", replicas, milliseconds)], seconds + MARGIN_SECONDS)
        return answer

    async def ask_all(self, commands: Sequence[Sequence[Any]], seconds: float | None = None) -> list[Any]:
        """Send commands together, and return the answers in order.  A server's error is returned, not raised.
        seconds: the time limit; None: the limit in the settings.  Raises Unfinished if the connection ends or no answer
        comes in time.
        """
        seconds = self._seconds if seconds is None else seconds
        if self.lost:
            raise Unfinished("the connection has ended")
        try:
            async with asyncio.timeout(seconds):
                # redis-py would first look at each argument, which takes a sixth of the time of publishing
                packed = b"".join([pack_command(tuple(command)) for command in commands])
                await self._connection.send_packed_command(packed, check_health=False)
                answers = [await self._answer() for _ in commands]
            if any(map(_is_of_replica, answers)):  # it is a replica now, though its name may lead to the new primary
                await self.close()
            return answers
        except FAILURES as error:
            await self.close()
            raise Unfinished(str(error) or f"no answer within {seconds:.1f} s") from error
        except BaseException:
            # Cancelled: the server may run the commands, and the next command would take the late answer for its own
            await self.close()
            raise

    async def _answer(self) -> Any:
        try:
            return await self._connection.read_response()
        except ResponseError as error:
            return error

    async def close(self) -> None:
        self.lost = True
        await self._connection.disconnect(nowait=True)


def _is_of_replica(answer: Any) -> bool:
    if isinstance(answer, list):
        return any(map(_is_of_replica, answer))
    return isinstance(answer, ResponseError) and is_of_replica(answer)


def in_words(reached: int, replicas: int) -> str:
    """Return the answer of `Pipe.wait` as text.  replicas: how many replicas should have the write."""
    if reached == NOT_ON_DISK:
        return "the primary has it not on its disk yet"
    return f"the primary has it, and {reached} of {replicas} replicas"


def _unless_refused(answers: Sequence[Any]) -> Any:
    (answer,) = answers
    if isinstance(answer, Exception):
        raise answer
    return answer


class Pipes:
    """Lends connections to servers, each to one caller at a time, and keeps idle ones for the next caller."""

    def __init__(self, servers: Servers, settings: RedisSettings) -> None:
        self.servers, self._settings = servers, settings
        self._idle: dict[Address, list[Pipe]] = {}
        self._closed = False

    @asynccontextmanager
    async def to(self, address: Address, replicas: int | None) -> AsyncIterator[Pipe]:
        """Lend a connection to a server for the `with` block.  Raises redis-py's errors, Unfinished.
        replicas: how many the caller will wait for; None: it will not wait.
        """
        pipe = await self._take(address)
        try:
            await pipe.prepare(replicas)
            yield pipe
        finally:
            if self._closed:
                await pipe.close()
            elif pipe.lost:
                await self._end(address)  # the server is probably gone, and with it the idle connections
            else:
                self._idle.setdefault(address, []).append(pipe)

    async def _take(self, address: Address) -> Pipe:
        """Return an idle connection, or a new one."""
        while idle := self._idle.get(address):
            if await (pipe := idle.pop()).is_open():  # many servers end idle connections
                return pipe
        connection = self.servers.client(address).connection_pool.make_connection()
        try:
            async with asyncio.timeout(self._settings.request_timeout_seconds):
                await connection.connect()
        except BaseException:
            await connection.disconnect(nowait=True)
            raise
        return Pipe(connection, self._settings.request_timeout_seconds)

    async def check_rights(self, commands: Sequence[str]) -> None:
        """Check that the user may run these commands, and may wait for replicas.  Raises NotPermitted.
        commands: examples that change nothing, in which `_` stands for a key that does not exist.
        """
        try:
            (address, *_) = await self.servers.holders()
            async with self.to(address, None) as pipe:
                for answer in await pipe.ask_all([command.replace("_", NOTHING).split() for command in commands]):
                    if isinstance(answer, ResponseError) and is_forbidden(answer) and " run " in str(answer):
                        raise answer  # a refusal that names a key says nothing of the keys that will be used
                await pipe.prepare(self._settings.replicas)
        except (*FAILURES, BrokerUnavailable, Unfinished) as error:
            if is_forbidden(error):  # the caller's own commands will raise the others
                raise failure(self._settings, "starting", error) from error

    async def _end(self, address: Address) -> None:
        """End the idle connections to a server at once."""
        for pipe in self._idle.pop(address, ()):
            await pipe.close()

    async def close(self) -> None:
        """End the idle connections now, and each lent connection when its caller returns it."""
        self._closed = True
        for address in tuple(self._idle):
            await self._end(address)


@asynccontextmanager
async def open_pipes(settings: RedisSettings, commands: Sequence[str] = ()) -> AsyncIterator[Pipes]:
    """Open connections for the `with` block, after checking that the user may run `commands`.
    commands: examples that change nothing, in which `_` stands for a key that does not exist.
    Raises NotPermitted, and the errors of `open_servers`.
    """
    async with open_servers(settings) as servers:
        pipes = Pipes(servers, settings)
        try:
            if commands:
                await pipes.check_rights(commands)
            yield pipes
        finally:
            await pipes.close()
