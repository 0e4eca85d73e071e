"""Sends read-only commands to the servers that are audited.  None stands for an answer that a server refused."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterable
from typing import Any, TypeVar

from redis.exceptions import AskError, ClusterDownError, ResponseError, TryAgainError

from reliamq.spi import BrokerUnavailable
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.errors import is_elsewhere
from reliamq_redis.wire.servers import Address, Servers

__all__ = ["Questions", "together"]

AT_ONCE = 8
Answer = TypeVar("Answer")


class Questions:
    """Sends read-only commands to servers, each with a time limit, and at most eight at the same time."""

    def __init__(self, servers: Servers, settings: RedisSettings) -> None:
        self._servers, self._seconds = servers, settings.request_timeout_seconds
        self._room = asyncio.Semaphore(AT_ONCE)

    async def ask(self, address: Address, *command: Any, **options: Any) -> Any:
        """Send a command to one server, and return the answer.  Raises redis-py's errors, also if the server refuses.
        options: tell redis-py how to read the answer.
        """
        client: Any = self._servers.client(address)  # redis-py does not say what its method takes
        async with self._room, asyncio.timeout(self._seconds):
            return await client.execute_command(*command, **options)

    async def of_server(self, address: Address, *command: Any, **options: Any) -> Any:
        """Do the same as `ask`, but return None if the server refuses.  Raises redis-py's other errors."""
        try:
            return await self.ask(address, *command, **options)
        except ResponseError as error:
            if is_elsewhere(error) and not isinstance(error, AskError | ClusterDownError | TryAgainError):
                self._servers.forget()
                raise
            return None

    async def of_key(self, key: str, *command: Any, **options: Any) -> Any:
        """Return the answer of the server that holds `key`; None if it refuses, or if no server holds the key."""
        try:
            address = await self._servers.holder(key)
        except BrokerUnavailable:
            return None
        return await self.of_server(address, *command, **options)


async def together(questions: Iterable[Coroutine[Any, Any, Answer]]) -> list[Answer]:
    """Ask all questions at the same time, and return the answers.  Raises the first error."""
    answers = await asyncio.gather(*questions, return_exceptions=True)  # so that none goes on after an error
    for answer in answers:
        if isinstance(answer, BaseException):
            raise answer
    return answers  # type: ignore[return-value]  # no exception is among them
