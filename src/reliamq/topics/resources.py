"""The clients and startup checks that the serializer and the transforms of a topic need."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import TypeAlias

from reliamq.runtime.clock import Clock
from reliamq.settings import Settings
from reliamq.topics.binding import TopicBinding

__all__ = ["Resource", "Resources"]

Resource: TypeAlias = Callable[[Settings, Clock], AbstractAsyncContextManager[object]]
"""Returns a context manager that stays entered while the topic is in use. An error on entry fails the startup.

It is never entered twice at the same time. Another task may exit it, so it must run its own tasks with
`background_tasks`, and not in a task group.
"""


class Resources:
    """The resources of one topic, shared by all its users: the first opens them, and the last closes them.

    The users are an open application, a worker, and a command or a dashboard request that decodes a message.
    """

    def __init__(self) -> None:
        self._resources: list[Resource] = []
        self._stack: AsyncExitStack | None = None
        self._users = 0
        self._lock = asyncio.Lock()

    def __bool__(self) -> bool:
        return bool(self._resources)

    def add(self, resource: Resource) -> None:
        """Add a resource. It is entered after the earlier ones."""
        self._resources.append(resource)

    @asynccontextmanager
    async def opened(self, binding: TopicBinding) -> AsyncIterator[None]:
        """Keep the resources open during the block."""
        if not self._users:
            self._lock = asyncio.Lock()  # the previous users may have run in another event loop

        self._users += 1
        try:
            async with self._lock:
                if self._stack is None:
                    self._stack = await self._open(binding)
            yield
        finally:
            try:
                await self._close_if_last()
            finally:
                self._users -= 1

    async def _open(self, binding: TopicBinding) -> AsyncExitStack:
        settings = binding.read_settings()
        async with AsyncExitStack() as stack:
            for resource in self._resources:
                await stack.enter_async_context(resource(settings, binding.clock))
            return stack.pop_all()

    async def _close_if_last(self) -> None:
        if self._users == 1 and self._stack is not None:
            stack = self._stack
            self._stack = None
            async with self._lock:  # a new user waits until the resources are closed
                await stack.aclose()
