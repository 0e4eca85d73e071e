"""Shares a resource, such as a broker's client, among the tasks of an event loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Generic, TypeVar

from reliamq.runtime.tasks import end_tasks, run_shielded

__all__ = ["Instance", "Shared"]

Resource = TypeVar("Resource")


class Shared(Generic[Resource]):
    """A resource that its first user opens and its last user closes. Each event loop has its own instance.

    Args:
        open_resource: Opens the resource.
        replace_after_error: Whether later users get a new instance after a user has failed. A new instance resolves
            host names and reads certificates again.
    """

    def __init__(
        self, open_resource: Callable[[], AbstractAsyncContextManager[Resource]], *, replace_after_error: bool = True
    ) -> None:
        self._open_resource = open_resource
        self._replace_after_error = replace_after_error
        self._current: dict[asyncio.AbstractEventLoop, Instance[Resource]] = {}

    @asynccontextmanager
    async def use(self) -> AsyncIterator[Resource]:
        """Provide the resource. If opening it fails, all users that wait for it get the error."""
        loop = asyncio.get_running_loop()
        if loop not in self._current:
            self._current[loop] = Instance(self._open_resource)

        instance = self._current[loop]
        instance.users += 1
        try:
            yield await instance.wait_until_open()
        except Exception:
            if self._replace_after_error or not instance.is_open:
                self._retire(loop, instance)
            raise
        finally:
            instance.users -= 1
            if not instance.users:
                self._retire(loop, instance)
                await run_shielded(instance.close())

    def _retire(self, loop: asyncio.AbstractEventLoop, instance: Instance[Resource]) -> None:
        if self._current.get(loop) is instance:
            del self._current[loop]


class Instance(Generic[Resource]):
    """Holds a resource open in a task of its own, so that cancelling one user does not affect the others."""

    def __init__(self, open_resource: Callable[[], AbstractAsyncContextManager[Resource]]) -> None:
        self.users = 0
        self._opened: asyncio.Future[Resource] = asyncio.get_running_loop().create_future()
        self._closing = asyncio.Event()
        self._task = asyncio.create_task(self._hold(open_resource), name="shared connections")

    @property
    def is_open(self) -> bool:
        return self._opened.done()

    async def _hold(self, open_resource: Callable[[], AbstractAsyncContextManager[Resource]]) -> None:
        async with open_resource() as resource:
            self._opened.set_result(resource)
            await self._closing.wait()

    async def wait_until_open(self) -> Resource:
        outcomes: list[asyncio.Future[Any]] = [self._opened, self._task]
        await asyncio.wait(outcomes, return_when=asyncio.FIRST_COMPLETED)
        if self._task.done():
            self._task.result()
        return self._opened.result()

    async def close(self) -> None:
        self._closing.set()
        if self.is_open:
            await self._task
            return

        await end_tasks([self._task])
        if not self._task.cancelled():
            self._task.exception()  # it was raised in the users, unless all of them were cancelled first
