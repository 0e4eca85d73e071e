"""Wraps the real backend and the real outbox, to note what they do, and to break one rule on purpose if asked.

Everything but that rule stays as it is, so the faults that a proof then finds come from the broken rule.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta

import anyio

from reliamq.proving.ledger import Ledger
from reliamq.proving.plan import Rule
from reliamq.spi import (
    CLAIM_BYTES,
    Ack,
    Backend,
    Confirmation,
    Delivery,
    Message,
    OutboxClaims,
    OutboxRow,
    Outcome,
    Publisher,
    Rejection,
    Settlement,
    Subscription,
)

__all__ = ["ForgetfulOutbox", "WatchedBackend"]

LINGER_SECONDS = 1.0


class WatchedBackend:
    """Wraps a backend, and notes for a proof which messages it confirms and delivers."""

    def __init__(self, backend: Backend, ledger: Ledger, broken: Rule | None) -> None:
        self._backend, self._ledger, self._broken = backend, ledger, broken
        self.name, self.url, self.capabilities = backend.name, backend.url, backend.capabilities
        self.storage, self.dead_letters = backend.storage, backend.dead_letters

    @asynccontextmanager
    async def publisher(self) -> AsyncIterator[Publisher]:
        """Open a publisher that notes which messages the broker has confirmed."""
        async with self._backend.publisher() as publisher:
            self._ledger.begin()
            yield _WatchedPublisher(publisher, self._ledger)

    @asynccontextmanager
    async def subscription(self, topic: str, group: str, *, lease: timedelta) -> AsyncIterator[Subscription]:
        """Open a subscription that notes what it delivers and settles, and that may break a rule on purpose."""
        kinds = {Rule.ACK_FIRST: _AcknowledgedFirst, Rule.NO_IDEMPOTENCY: _AcknowledgedLate}
        watched = kinds.get(self._broken, _WatchedSubscription) if self._broken else _WatchedSubscription
        async with self._backend.subscription(topic, group, lease=lease) as subscription:
            self._ledger.begin()
            yield watched(subscription, self._ledger)


class _WatchedPublisher:
    def __init__(self, publisher: Publisher, ledger: Ledger) -> None:
        self._publisher, self._ledger = publisher, ledger
        self.route, self.gathering_rounds = publisher.route, publisher.gathering_rounds

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        outcomes = await self._publisher.send(batch, deadline=deadline, chained=chained)
        confirmed = [one.message_id for one in outcomes if isinstance(one, Confirmation)]
        if confirmed:
            self._ledger.write("confirmed", confirmed)
        return outcomes


class _WatchedSubscription:
    def __init__(self, subscription: Subscription, ledger: Ledger) -> None:
        self._subscription, self._ledger = subscription, ledger
        self.lease_seconds, self.may_start = subscription.lease_seconds, subscription.may_start
        self.begin, self.extend = subscription.begin, subscription.extend

    @property
    def withholds(self) -> bool:
        return self._subscription.withholds

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        deliveries = await self._subscription.receive(limit, max_bytes=max_bytes, wait=wait)
        if deliveries:
            self._ledger.write("delivered", [one.message.id for one in deliveries])
        return deliveries

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        late = await self._subscription.settle(settlements)
        self._ledger.write("settled")
        return late


class _AcknowledgedFirst(_WatchedSubscription):
    """Breaks a rule on purpose (*ack-first*): it acknowledges messages when they arrive, before they are handled."""

    def __init__(self, subscription: Subscription, ledger: Ledger) -> None:
        super().__init__(subscription, ledger)
        self.may_start = lambda delivery: True
        self.begin = self.extend = _all

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        deliveries = await super().receive(limit, max_bytes=max_bytes, wait=wait)
        if deliveries:
            await super().settle([Ack(delivery) for delivery in deliveries])
            self._ledger.write("exposed")
        return deliveries

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        return []


async def _all(deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
    return deliveries


class _AcknowledgedLate(_WatchedSubscription):
    """Delays each acknowledgement by a second, so that a crash can come before it and show *no-idempotency*."""

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        self._ledger.write("exposed")
        # This breaks no promise, because a busy broker may be as slow
        await anyio.sleep(LINGER_SECONDS)
        return await super().settle(settlements)


class ForgetfulOutbox:
    """Breaks a rule on purpose (*forget-confirm*): it deletes rows when they are claimed, before they are sent."""

    def __init__(self, store: OutboxClaims, ledger: Ledger) -> None:
        self._store, self._ledger, self.clean = store, ledger, store.clean
        self._unsent: list[OutboxRow] = []
        self._send_at = 0.0

    async def claim(
        self, relay: str, *, limit: int, lease: timedelta, max_bytes: int = CLAIM_BYTES, resting: Sequence[str] = ()
    ) -> Sequence[OutboxRow]:
        """Claim rows and delete them, but return them only from a later call, a second after the first was claimed."""
        rows = await self._store.claim(relay, limit=limit, lease=lease, max_bytes=max_bytes, resting=resting)
        if rows:
            await self._store.settle(relay, confirmed=rows, rejected=[])
            self._send_at = self._send_at if self._unsent else time.monotonic() + LINGER_SECONDS
            self._unsent += rows
            self._ledger.write("exposed")  # if the process dies now, these rows are lost
        if time.monotonic() < self._send_at:
            return []
        rows, self._unsent = self._unsent, []
        return rows

    async def settle(
        self, relay: str, *, confirmed: Sequence[OutboxRow], rejected: Sequence[tuple[OutboxRow, Rejection]]
    ) -> None:
        """Do nothing, because `claim` has deleted the rows already."""
