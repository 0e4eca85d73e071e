"""Declares and audits each topic on its own broker, on all brokers concurrently."""

from __future__ import annotations

from collections.abc import Awaitable, Iterable, Sequence
from dataclasses import dataclass

from reliamq.brokers.routes import Broker, Routes
from reliamq.brokers.verification import describe_failed_audit, label_findings
from reliamq.runtime.tasks import gather_all
from reliamq.spi import BrokerUnavailable, Finding, NotPermitted, TopicSpec

__all__ = ["RoutingStorage"]


@dataclass(frozen=True, slots=True)
class RoutingStorage:
    """A `reliamq.spi.Storage` for several brokers. Each finding names its broker."""

    routes: Routes

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Declare the topics. One broker's error is raised only after the other brokers have finished."""
        return await _gather_findings(self._declare(broker, topics) for broker in self.routes.in_use())

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Audit the brokers. A broker that is unavailable or denies access becomes a finding, not an error."""
        return await _gather_findings(self._audit(broker, topics) for broker in self.routes.in_use())

    async def _declare(self, broker: Broker, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        async with broker.backend.storage() as storage:
            return label_findings(str(broker), await storage.declare(self.routes.specs_of(broker, topics)))

    async def _audit(self, broker: Broker, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        try:
            async with broker.backend.storage() as storage:
                return label_findings(str(broker), await storage.audit(self.routes.specs_of(broker, topics)))
        except (BrokerUnavailable, NotPermitted) as error:
            return describe_failed_audit(str(broker), error)


async def _gather_findings(operations: Iterable[Awaitable[Sequence[Finding]]]) -> Sequence[Finding]:
    return [finding for findings in await gather_all(operations) for finding in findings]
