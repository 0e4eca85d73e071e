"""Connects the claim checks of an application's topics to its publisher, its relay and its audit."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any

from reliamq.brokers import TopicPublisher
from reliamq.claim_check.lifecycle import audit_lifecycle
from reliamq.claim_check.publishing import uploading_publisher
from reliamq.claim_check.relaying import uploading_batches
from reliamq.claim_check.transform import Transforms, transforms_of
from reliamq.extensions import AppContext, Extension
from reliamq.parts._acceptance import log_finding
from reliamq.settings import Settings
from reliamq.spi import Finding, Publisher
from reliamq.stores import Databases
from reliamq.topics import Topic

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

__all__ = ["ClaimCheckExtension"]

logger = logging.getLogger("reliamq.claim_check")


class ClaimCheckExtension(Extension):
    """Uploads large bodies before they are published. At least one of the application's topics has a claim check."""

    def __init__(self, app: AppContext) -> None:
        self._app = app

    def wrap_publisher(self, publisher: TopicPublisher) -> AbstractAsyncContextManager[TopicPublisher]:
        return uploading_publisher(publisher, self._transforms(), self._app.get_settings().publisher.close_deadline)

    async def check_packet_limit(self, databases: Databases) -> None:
        """Warn if a database would refuse the largest bodies."""
        for engine in await databases.startup_engines():
            for finding in await self.audit_database(engine):
                log_finding(logger, logging.WARNING, finding, self._app.get_settings().accepted_findings)

    @asynccontextmanager
    async def wrap_relay_publisher(self, publisher: Publisher, *, waits: bool) -> AsyncIterator[Publisher]:
        async with AsyncExitStack() as stack:
            for topic in self._topics():
                await stack.enter_async_context(topic.codec.opened())
            yield await stack.enter_async_context(uploading_batches(publisher, self._transforms(), waits=waits))

    async def audit(self, settings: Settings) -> Sequence[Finding]:
        return await audit_lifecycle(settings, self._topics())

    async def audit_database(self, engine: AsyncEngine) -> Sequence[Finding]:
        from reliamq.claim_check.packet_limit import audit_packet_limit  # it loads SQLAlchemy

        return await audit_packet_limit(engine, self._transforms())

    def _transforms(self) -> Transforms:
        return transforms_of(self._app.topics.values())

    def _topics(self) -> Sequence[Topic[Any]]:
        return [self._app.topics[name] for name in self._transforms()]
