"""Declares and audits each topic on its own broker, and on all brokers at the same time."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from reliamq.brokers.broker import Broker
from reliamq.brokers.durability import on_broker
from reliamq.brokers.routes import Routes
from reliamq.parts.rules import Audit
from reliamq.spi import BrokerUnavailable, Durability, Finding, NotPermitted, TopicSpec

__all__ = ["Storages"]


@dataclass(frozen=True, slots=True)
class Storages:
    """A `reliamq.spi.Storage` for several brokers.  Each finding names its broker."""

    routes: Routes

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Declare the topics.  If a broker fails, raise its error after the other brokers have their topics."""
        declaring = [self._declare(one, topics) for one in self.routes.in_use()]
        return _together(await asyncio.gather(*declaring, return_exceptions=True))

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Audit the brokers.  A broker that is away or refuses the audit is a finding, so that the others are told."""
        auditing = [self._audit(one, topics) for one in self.routes.in_use()]
        return _together(await asyncio.gather(*auditing, return_exceptions=True))

    async def _declare(self, broker: Broker, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        async with broker.backend.storage() as storage:
            return on_broker(broker.name, await storage.declare(self.routes.specs_of(broker, topics)))

    async def _audit(self, broker: Broker, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        try:
            async with broker.backend.storage() as storage:
                return on_broker(broker.name, await storage.audit(self.routes.specs_of(broker, topics)))
        except (BrokerUnavailable, NotPermitted) as error:
            audit = Audit(Durability.REPLICATED)
            audit.unseen(str(broker), "durability", f"not told ({error})", "Audit it again when it answers.")
            return audit.findings


def _together(answers: Sequence[Sequence[Finding] | BaseException]) -> Sequence[Finding]:
    findings: list[Finding] = []
    for answer in answers:
        if isinstance(answer, BaseException):
            raise answer
        findings += answer
    return findings
