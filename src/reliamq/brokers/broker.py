"""One of several brokers.  Nothing is published to it or consumed from it before its own audit has passed (S3)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import TypeVar

from reliamq.brokers.connection import BackgroundConnection
from reliamq.spi import Backend, Subscription

__all__ = ["Broker", "Shelter"]

T = TypeVar("T")


class Shelter:
    """Remembers that a broker is durable enough.  check: declares the topics, and raises if the broker is not."""

    def __init__(self, check: Callable[[], Awaitable[None]]) -> None:
        self._check = check
        self.forget()

    def forget(self) -> None:
        """Check the broker again before its next use, because the application starts anew."""
        self._has_passed, self._checking = False, asyncio.Lock()

    async def ensure(self) -> None:
        """Check the broker, unless it has passed already."""
        async with self._checking:
            if not self._has_passed:
                await self._check()
                self._has_passed = True


@dataclass(frozen=True, slots=True)
class Broker:
    """A backend with its name in the setting `brokers`."""

    name: str
    backend: Backend
    shelter: Shelter

    def __str__(self) -> str:
        return f"broker '{self.name}'"

    def late(self, opening: Callable[[], AbstractAsyncContextManager[T]]) -> BackgroundConnection[T]:
        """Return a part of this broker that is opened as soon as the broker is there."""
        return BackgroundConnection(str(self), self.backend, opening)

    def subscription(self, topic: str, group: str, lease: timedelta) -> BackgroundConnection[Subscription]:
        """Return a subscription that opens after the broker's audit."""
        return self.audited(partial(self.backend.subscription, topic, group, lease=lease))

    def audited(self, opening: Callable[[], AbstractAsyncContextManager[T]]) -> BackgroundConnection[T]:
        """Return a part of this broker that is opened as soon as the broker is there and has passed its audit."""

        @asynccontextmanager
        async def after_the_audit() -> AsyncIterator[T]:
            await self.shelter.ensure()
            async with opening() as part:
                yield part

        return self.late(after_the_audit)
