"""Declares and audits topics on both brokers of a migration."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from reliamq.brokers.first_contact import require_checked
from reliamq.brokers.routes import Broker
from reliamq.brokers.verification import describe_failed_audit, label_findings
from reliamq.runtime.tasks import gather_results
from reliamq.spi import BrokerUnavailable, Finding, Storage, TopicSpec

__all__ = ["MigratingStorage"]

Operation = Callable[[Storage, Sequence[TopicSpec]], Awaitable[Sequence[Finding]]]


@dataclass(frozen=True, slots=True)
class MigratingStorage:
    """A `reliamq.spi.Storage` for two brokers. If one of them is unavailable, that becomes a finding.

    Attributes:
        brokers: The new broker and the previous one.
        adapt: Returns the specs for one of them.
    """

    brokers: Sequence[Broker]
    adapt: Callable[[Broker, Sequence[TopicSpec]], Sequence[TopicSpec]]

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        return await self._on_both(lambda storage, specs: storage.declare(specs), topics)

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        return await self._on_both(lambda storage, specs: storage.audit(specs), topics)

    async def _on_both(self, operation: Operation, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        async def run(broker: Broker) -> Sequence[Finding]:
            await require_checked(broker.backend)
            async with broker.backend.storage() as storage:
                return await operation(storage, self.adapt(broker, topics))

        results = await gather_results(map(run, self.brokers))
        is_down = all(isinstance(result, BrokerUnavailable) for result in results)
        findings: list[Finding] = []

        for broker, result in zip(self.brokers, results, strict=True):
            if isinstance(result, BrokerUnavailable) and not is_down:
                findings += describe_failed_audit(str(broker), result)
            elif isinstance(result, BaseException):
                raise result
            else:
                findings += label_findings(str(broker), result)
        return findings
