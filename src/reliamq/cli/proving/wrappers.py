"""Wrappers for the real backend and outbox that record events in the ledger, and optionally break one rule.

All other behavior is unchanged, so any violation that a run then finds is caused by the broken rule.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta

import anyio

from reliamq.cli.proving.ledger import Ledger
from reliamq.cli.proving.plan import Rule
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

__all__ = ["EarlyDeleteOutbox", "RecordingBackend"]

LINGER_SECONDS = 1.0
MIGRATION_METHODS = (
    "metadata",
    "read_identity",
    "list_groups",
    "delete_group",
    "list_pending",
    "scan_pending",
    "status",
)


class RecordingBackend:
    """Wraps a backend, and records its confirmations and deliveries in the ledger.

    Args:
        backend: The real backend.
        ledger: The process's ledger file.
        broken: The rule to break, if any.
        is_migrating: Whether to offer the backend's optional capabilities that a migration needs.
        is_new: Whether this is the broker to which the run moves.
    """

    def __init__(
        self, backend: Backend, ledger: Ledger, broken: Rule | None, *, is_migrating: bool, is_new: bool
    ) -> None:
        self._events = ("confirmed", "confirmed_by_new") if is_new else ("confirmed",)
        self._backend = backend
        self._ledger = ledger
        self._broken = broken
        self.name = backend.name
        self.url = backend.url
        self.capabilities = backend.capabilities
        self.storage = backend.storage
        self.dead_letters = backend.dead_letters

        for name in MIGRATION_METHODS if is_migrating else ():
            if hasattr(backend, name):
                setattr(self, name, getattr(backend, name))

    @asynccontextmanager
    async def publisher(self) -> AsyncIterator[Publisher]:
        """Open a publisher that records confirmations."""
        async with self._backend.publisher() as publisher:
            self._ledger.begin()
            yield _RecordingPublisher(publisher, self._ledger, self._events)

    @asynccontextmanager
    async def subscription(self, topic: str, group: str, *, lease: timedelta) -> AsyncIterator[Subscription]:
        """Open a subscription that records deliveries and settlements, and may break a rule on purpose."""
        faulty = {Rule.ACK_FIRST: _EarlyAckSubscription, Rule.NO_IDEMPOTENCY: _LateAckSubscription}
        wrapper = faulty.get(self._broken, _RecordingSubscription) if self._broken else _RecordingSubscription

        async with self._backend.subscription(topic, group, lease=lease) as subscription:
            self._ledger.begin()
            yield wrapper(subscription, self._ledger)


class _RecordingPublisher:
    def __init__(self, publisher: Publisher, ledger: Ledger, events: Sequence[str]) -> None:
        self._events = events
        self._publisher = publisher
        self._ledger = ledger
        self.route = publisher.route
        self.gathering_rounds = publisher.gathering_rounds

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        outcomes = await self._publisher.send(batch, deadline=deadline, chained=chained)
        confirmed = [outcome.message_id for outcome in outcomes if isinstance(outcome, Confirmation)]
        for event in self._events if confirmed else ():
            self._ledger.write(event, confirmed)
        return outcomes


class _RecordingSubscription:
    def __init__(self, subscription: Subscription, ledger: Ledger) -> None:
        self._subscription = subscription
        self._ledger = ledger
        self.lease_seconds = subscription.lease_seconds
        self.may_start = subscription.may_start
        self.begin = subscription.begin
        self.extend = subscription.extend

    @property
    def withholds(self) -> bool:
        return self._subscription.withholds

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        deliveries = await self._subscription.receive(limit, max_bytes=max_bytes, wait=wait)
        if deliveries:
            self._ledger.write("delivered", [delivery.message.id for delivery in deliveries])
        return deliveries

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        late = await self._subscription.settle(settlements)
        self._ledger.write("settled")
        return late


class _EarlyAckSubscription(_RecordingSubscription):
    """Implements `ack-first`: acknowledges messages on receipt, before they are handled."""

    def __init__(self, subscription: Subscription, ledger: Ledger) -> None:
        super().__init__(subscription, ledger)
        self.may_start = lambda delivery: True
        self.begin = _accept_all
        self.extend = _accept_all

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        deliveries = await super().receive(limit, max_bytes=max_bytes, wait=wait)
        if deliveries:
            await super().settle([Ack(delivery) for delivery in deliveries])
            self._ledger.write("exposed")
        return deliveries

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        return []


async def _accept_all(deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
    return deliveries


class _LateAckSubscription(_RecordingSubscription):
    """Delays each acknowledgement, to widen the window in which a crash reveals `no-idempotency`."""

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        self._ledger.write("exposed")
        # The delay itself violates no guarantee, because a busy broker can be just as slow
        await anyio.sleep(LINGER_SECONDS)
        return await super().settle(settlements)


class EarlyDeleteOutbox:
    """Implements `forget-confirm`: deletes outbox rows when they are claimed, before they are sent."""

    def __init__(self, store: OutboxClaims, ledger: Ledger) -> None:
        self._store = store
        self._ledger = ledger
        self.clean = store.clean
        self._unsent: list[OutboxRow] = []
        self._send_at = 0.0

    async def claim(
        self, relay: str, *, limit: int, lease: timedelta, max_bytes: int = CLAIM_BYTES, resting: Sequence[str] = ()
    ) -> Sequence[OutboxRow]:
        """Claim and delete rows, but hold them back until a second after the first of them was claimed."""
        rows = await self._store.claim(relay, limit=limit, lease=lease, max_bytes=max_bytes, resting=resting)
        if rows:
            await self._store.settle(relay, confirmed=rows, rejected=[])
            if not self._unsent:
                self._send_at = time.monotonic() + LINGER_SECONDS
            self._unsent += rows
            self._ledger.write("exposed")  # if the process dies now, these rows are lost

        if time.monotonic() < self._send_at:
            return []

        due = self._unsent
        self._unsent = []
        return due

    async def settle(
        self, relay: str, *, confirmed: Sequence[OutboxRow], rejected: Sequence[tuple[OutboxRow, Rejection]]
    ) -> None:
        """Do nothing, because `claim` has deleted the rows already."""
