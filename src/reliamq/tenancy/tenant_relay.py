"""The relay for one tenant's outbox. The relays of all tenants share one publisher."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterator, MutableMapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from reliamq.outbox.rejections import OutboxLabel
from reliamq.outbox.relay import Relay
from reliamq.outbox.wakeup import Wakeup, register_wakeup
from reliamq.runtime.backoff import with_jitter
from reliamq.spi import Message, OutboxClaims, Outcome, Publisher
from reliamq.topics.tenant import of_tenant

__all__ = ["RelayLimits", "TenantPublisher", "TenantRelay"]

MIN_IDLE_FACTOR = 20
"""The poll interval of an idle outbox grows to `poll` times the number of tenants, or times this if that is more."""


@dataclass(frozen=True, slots=True)
class RelayLimits:
    """The state that the relays of several tenants share.

    Attributes:
        send_lock: Held while a batch is sent, because a publisher accepts only one batch at a time.
        database_slots: Held while a relay claims or sends a batch, which limits the connections to its database.
        tenant_count: Returns the number of tenants in that database.
    """

    send_lock: asyncio.Lock
    database_slots: asyncio.Semaphore
    tenant_count: Callable[[], int]


class TenantRelay(Relay):
    """Publishes a tenant's outbox with the tenant's name on each message, and polls less often while it is idle.

    Args:
        store: The tenant's outbox.
        publisher: The shared publisher.
        tenant: The name of the tenant.
        location: Identifies the tenant's commits; see `reliamq.outbox.wakeup.locate`.
        shared: The state that is shared with other tenants' relays.
        **options: The options of `reliamq.outbox.Relay`.
    """

    def __init__(
        self, store: OutboxClaims, publisher: Publisher, tenant: str, location: str, shared: RelayLimits, **options: Any
    ) -> None:
        super().__init__(store, TenantPublisher(publisher, tenant), **options)
        self._label = OutboxLabel(f"tenant '{tenant}': ", tenant)
        self._shared = shared
        self._send_lock = shared.send_lock
        self._location = location
        self._wakeup: Wakeup | None = None
        self._busy_at = time.monotonic()
        self._log = _TenantLogAdapter(logging.getLogger("reliamq.outbox"), {"tenant": tenant})

    def wake(self) -> None:
        """Poll now, and frequently for a while, because a row was inserted whose transaction may still be open."""
        self._busy_at = time.monotonic()
        if self._wakeup is not None:
            self._wakeup.notify()

    @contextmanager
    def _open_wakeup(self) -> Iterator[Wakeup]:
        with register_wakeup(self._tables, self._location) as self._wakeup:
            yield self._wakeup

    def _idle_seconds(self) -> float:
        # Together, the idle tenants of a database then poll about as often as a single relay without tenants
        maximum = self._poll * max(MIN_IDLE_FACTOR, self._shared.tenant_count())
        seconds = with_jitter(min(time.monotonic() - self._busy_at, maximum), 0.25)
        return max(self._poll, seconds)

    async def _claim_and_send(self, owner: str) -> int | None:
        async with self._shared.database_slots:
            relayed = await super()._claim_and_send(owner)
        if relayed:
            self._busy_at = time.monotonic()
        return relayed


class TenantPublisher:
    """Wraps a publisher, and marks each message with the tenant whose outbox it comes from."""

    def __init__(self, publisher: Publisher, tenant: str) -> None:
        self._publisher = publisher
        self._tenant = tenant
        self.route = publisher.route
        self.gathering_rounds = publisher.gathering_rounds

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        stamped = [of_tenant(self._tenant, message) for message in batch]
        return await self._publisher.send(stamped, deadline=deadline, chained=chained)


class _TenantLogAdapter(logging.LoggerAdapter[logging.Logger]):
    """Prefixes each log line with the name of the tenant."""

    def process(self, msg: Any, kwargs: MutableMapping[str, Any]) -> tuple[Any, MutableMapping[str, Any]]:
        return f"tenant '{(self.extra or {})['tenant']}': {msg}", kwargs
