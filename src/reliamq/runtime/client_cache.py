"""Keeps the broker clients of maintenance jobs open between their runs.

A backend calls `borrow` where it would open a client for one read. Only tasks in which a cache is active share that
client, so messages, leases, checkpoints and routes never use it. The cache holds connections, and no results.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any

from reliamq.runtime.errors import summarize_error
from reliamq.runtime.inactivity import inactivity_timeout
from reliamq.runtime.sharing import Instance
from reliamq.runtime.tasks import keep_until_it_ends, run_shielded

__all__ = ["ClientCache", "active_cache", "borrow", "in_maintenance_job"]

logger = logging.getLogger("reliamq.backends")


CHECK_TIMEOUT_SECONDS = 4.5
"""Shorter than the timeout of any read, so that a read still succeeds after its connection has died silently."""

_active = ContextVar["ClientCache | None"]("reliamq client cache", default=None)


def active_cache() -> ClientCache | None:
    """Return the cache of the current task, or None outside a maintenance job."""
    cache = _active.get()
    return cache if cache is not None and cache.is_open else None


def in_maintenance_job() -> bool:
    """Return whether the current task does housekeeping, for which other work must not wait."""
    return active_cache() is not None


def borrow[Settings, Client](
    open_client: Callable[[Settings], AbstractAsyncContextManager[Client]],
    settings: Settings,
    is_usable: Callable[[Client], Awaitable[bool]] | None = None,
) -> AbstractAsyncContextManager[Client]:
    """Provide the cached client in a maintenance job, and a new one elsewhere.

    Args:
        open_client: Opens a client that supports concurrent calls.
        settings: Its argument. Each settings object has its own client.
        is_usable: Returns whether a cached client would give the same answers as a new one.
    """
    cache = active_cache()
    if cache is None:
        return open_client(settings)
    return cache.use((open_client, id(settings)), partial(open_client, settings), is_usable)


class ClientCache:
    """The clients of one event loop.

    A client is checked before each reuse. It is evicted if the check or a user fails. Without a check, it is also
    evicted if a user is cancelled. An evicted client stays open until its other users have finished.
    """

    def __init__(self) -> None:
        self.is_open = True
        self._clients: dict[Hashable, Instance[Any]] = {}
        self._closing: set[asyncio.Task[None]] = set()

    @contextmanager
    def activated(self) -> Iterator[None]:
        """Make the block, and the tasks that it creates, use this cache."""
        token = _active.set(self)
        try:
            yield
        finally:
            _active.reset(token)

    @asynccontextmanager
    async def use[Client](
        self,
        key: Hashable,
        open_client: Callable[[], AbstractAsyncContextManager[Client]],
        is_usable: Callable[[Client], Awaitable[bool]] | None,
    ) -> AsyncIterator[Client]:
        """See `borrow`."""
        cached = self._clients.get(key)
        if cached is not None and cached.is_open and is_usable is not None:
            with self._using(key, cached, is_checked=True):
                if not await _passes(is_usable, await cached.wait_until_open()):
                    self._evict(key, cached)

        instance = self._clients.get(key) or Instance(open_client)
        if self.is_open and key not in self._clients:
            instance.acquire()
            self._clients[key] = instance

        with self._using(key, instance, is_checked=is_usable is not None):
            yield await instance.wait_until_open()

    def clear(self) -> None:
        """Evict all clients."""
        for key, instance in list(self._clients.items()):
            self._evict(key, instance)

    async def aclose(self) -> None:
        """Close all clients, even if the caller is cancelled."""
        self.is_open = False
        self.clear()
        if self._closing:
            await run_shielded(asyncio.wait(self._closing.copy()))

    @contextmanager
    def _using(self, key: Hashable, instance: Instance[Any], *, is_checked: bool) -> Iterator[None]:
        instance.acquire()
        try:
            yield
        except (Exception, asyncio.CancelledError) as error:
            if isinstance(error, Exception) or not is_checked:
                self._evict(key, instance)
            raise
        finally:
            self._release(instance)

    def _evict(self, key: Hashable, instance: Instance[Any]) -> None:
        if self._clients.get(key) is instance:
            del self._clients[key]
            self._release(instance)

    def _release(self, instance: Instance[Any]) -> None:
        # Without waiting, because closing a dead connection takes seconds
        if (closing := instance.release_nowait()) is not None:
            keep_until_it_ends(closing)
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)


async def _passes[Client](is_usable: Callable[[Client], Awaitable[bool]], client: Client) -> bool:
    try:
        async with inactivity_timeout(CHECK_TIMEOUT_SECONDS):
            return await is_usable(client)
    except Exception as error:  # if the cause lasts, opening the new client raises it
        logger.debug("replacing a client that does not respond: %s", summarize_error(error))
        return False
