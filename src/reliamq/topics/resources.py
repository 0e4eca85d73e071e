"""The clients and startup checks that the serializer and the transforms of a topic need."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial

from reliamq.runtime.clock import Clock
from reliamq.runtime.sharing import Instance
from reliamq.settings import Settings
from reliamq.topics.binding import TopicBinding

__all__ = ["Resource", "Resources"]

type Resource = Callable[[Settings, Clock], AbstractAsyncContextManager[object]]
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
        self._instance: Instance[None] | None = None
        self._lock = asyncio.Lock()

    def __bool__(self) -> bool:
        return bool(self._resources)

    def add(self, resource: Resource) -> None:
        """Add a resource. It is entered after the earlier ones."""
        self._resources.append(resource)

    @asynccontextmanager
    async def opened(self, binding: TopicBinding) -> AsyncIterator[None]:
        """Keep the resources open during the block."""
        if self._instance is None:  # one for all event loops, because the resources store their clients in the topic
            self._instance = Instance(partial(self._open, binding), on_retire=self._forget_instance)

        async with self._instance:
            yield

    @asynccontextmanager
    async def _open(self, binding: TopicBinding) -> AsyncIterator[None]:
        if not self._lock.locked():
            self._lock = asyncio.Lock()  # the previous users may have run in another event loop

        async with self._lock, AsyncExitStack() as stack:  # waits until the previous instance is closed
            settings = binding.read_settings()
            for resource in self._resources:
                await stack.enter_async_context(resource(settings, binding.clock))
            yield

    def _forget_instance(self) -> None:
        self._instance = None
