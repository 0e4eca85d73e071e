"""Shares a resource, such as a broker's client or a database engine, among its users.

`Instance` is the reference counter. `Shared` finds the instance for a user, and `KeepAlive` is a user that stays.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any

from reliamq.runtime.tasks import end_tasks, gather_all, run_shielded

__all__ = ["Instance", "KeepAlive", "Shared", "keep_during_startup", "keeping_alive"]


KEEP_ALIVE_SECONDS = 3600.0

_startup = ContextVar["KeepAlive | None"]("reliamq startup", default=None)


class Instance[Resource]:
    """One opening of a resource, which its last user closes. Enter or acquire a new one before the next `await`.

    Opening and closing run in tasks of their own, so cancelling one user does not affect the others. These are two
    tasks, so the resource must run its background work with `background_tasks`, and not in a task group.

    Args:
        open_resource: Opens the resource.
        on_retire: Called once, as soon as the instance must get no new users.
    """

    def __init__(
        self,
        open_resource: Callable[[], AbstractAsyncContextManager[Resource]],
        on_retire: Callable[[], object] | None = None,
    ) -> None:
        self._open_resource = open_resource
        self._on_retire = on_retire
        self._users = 0
        self._stack = AsyncExitStack()
        self._context = copy_context()
        self._opening = asyncio.create_task(self._open(), name="opening a shared resource", context=self._context)

    @property
    def is_open(self) -> bool:
        """Whether opening has succeeded."""
        return self._opening.done() and not self._opening.cancelled() and self._opening.exception() is None

    async def __aenter__(self) -> Resource:
        self.acquire()
        try:
            return await self.wait_until_open()
        except BaseException:
            await self.release()
            raise

    async def __aexit__(self, *_: object) -> None:
        await self.release()

    def acquire(self) -> None:
        """Add a user."""
        self._users += 1

    async def release(self) -> None:
        """Remove a user. The last one waits for the closing, even if it is cancelled, and gets its error."""
        if (closing := self.release_nowait()) is not None:
            await run_shielded(closing)

    def release_nowait(self) -> asyncio.Task[None] | None:
        """Remove a user. If it was the last, return the task that closes the resource."""
        self._users -= 1
        if self._users:
            return None

        self.retire()
        return asyncio.create_task(self._close(), name="closing a shared resource", context=self._context)

    def retire(self) -> None:
        """Take no new users. The resource stays open for the current ones."""
        if (on_retire := self._on_retire) is not None:
            self._on_retire = None
            on_retire()

    async def wait_until_open(self) -> Resource:
        """Return the resource. If opening it fails, all users that wait for it get the error."""
        if not self._opening.done():
            await asyncio.wait([self._opening])
        if not self.is_open:
            self.retire()
        return self._opening.result()

    async def _open(self) -> Resource:
        return await self._stack.enter_async_context(self._open_resource())

    async def _close(self) -> None:
        if not self._opening.done():
            await end_tasks([self._opening])
        if self.is_open:  # otherwise the users have received the error, unless all of them were cancelled first
            await self._stack.aclose()


class Shared[**Arguments, Resource]:
    """A resource that its first user opens and its last user closes.

    Each event loop has its own instances, and therefore so does each thread and each forked process.

    Args:
        open_resource: Opens the resource, with the arguments of its first user. See `Instance` for its limits.
        key: Is equal for the arguments that share an instance. By default, that is equal positional arguments.
        replace_after_error: Whether later users get a new instance after a user has failed. A new instance resolves
            host names and reads certificates again.
    """

    def __init__(
        self,
        open_resource: Callable[Arguments, AbstractAsyncContextManager[Resource]],
        *,
        key: Callable[..., Hashable] = lambda *arguments: arguments,
        replace_after_error: bool = False,
    ) -> None:
        self._open_resource = open_resource
        self._key = key
        self._replace_after_error = replace_after_error
        self._instances: dict[tuple[asyncio.AbstractEventLoop, Hashable], Instance[Resource]] = {}

    @asynccontextmanager
    async def use(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> AsyncIterator[Resource]:
        """Provide the resource for these arguments."""
        instance = self.instance(*args, **kwargs)
        async with instance as resource:
            try:
                yield resource
            except Exception:
                if self._replace_after_error:
                    instance.retire()
                raise

    def instance(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Instance[Resource]:
        """Return the instance for these arguments, which may be new and have no user yet."""
        key = (asyncio.get_running_loop(), self._key(*args, **kwargs))
        if key not in self._instances:
            open_resource = partial(self._open_resource, *args, **kwargs)
            self._instances[key] = Instance(open_resource, on_retire=partial(self._instances.pop, key))
        return self._instances[key]


class KeepAlive:
    """Keeps instances open between their uses, until `aclose`."""

    def __init__(self) -> None:
        self._requested_at: dict[Instance[Any], float] = {}  # the oldest first
        self._is_closed = False

    async def get[Resource](self, instance: Instance[Resource]) -> Resource:
        """Return an instance's resource and keep it open. Release those that were last requested an hour ago."""
        async with instance as resource:
            if not self._is_closed:
                if self._requested_at.pop(instance, None) is None:
                    instance.acquire()
                self._requested_at[instance] = time.monotonic()

        while (expired := self._pop_expired()) is not None:
            await expired.release()
        return resource

    async def aclose(self) -> None:
        """Release all instances, even if the caller is cancelled. Later requests keep nothing open."""
        self._is_closed = True
        closing = [task for instance in self._requested_at if (task := instance.release_nowait()) is not None]
        self._requested_at.clear()
        if closing:
            await run_shielded(gather_all(closing))

    def _pop_expired(self) -> Instance[Any] | None:
        oldest = next(iter(self._requested_at), None)
        if oldest is None or time.monotonic() - self._requested_at[oldest] < KEEP_ALIVE_SECONDS:
            return None

        del self._requested_at[oldest]
        return oldest


@asynccontextmanager
async def keeping_alive() -> AsyncIterator[None]:
    """Surround a startup, whose steps would otherwise each open and close the same clients."""
    keep_alive = KeepAlive()
    token = _startup.set(keep_alive)
    try:
        yield
    finally:
        _startup.reset(token)
        await keep_alive.aclose()


async def keep_during_startup(instance: Instance[Any]) -> None:
    """Keep an instance open until the startup ends, if the current task is part of one."""
    if (keep_alive := _startup.get()) is not None:
        await keep_alive.get(instance)
