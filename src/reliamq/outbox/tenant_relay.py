"""Sends the outbox of one tenant, beside the relays of other tenants that use the same publisher."""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Callable, MutableMapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

from reliamq.outbox.relay import Relay
from reliamq.outbox.wakeup import Wakeup
from reliamq.spi import Message, OutboxClaims, Outcome, Publisher
from reliamq.topics.tenant import of_tenant

__all__ = ["Shared", "TenantRelay"]

LEAST_POLLS = 20
"""An outbox that has been idle for long is read after at least so many times `poll`."""


@dataclass(frozen=True, slots=True)
class Shared:
    """Holds the locks and the count that the relay of a tenant shares with the relays of other tenants.

    sending: is held while a batch is sent, because a publisher takes one at a time.
    turns: is held while a relay has a batch or looks for one, which limits the connections to its database.
    neighbours: returns how many tenants that database has.
    """

    sending: asyncio.Lock
    turns: asyncio.Semaphore
    neighbours: Callable[[], int]


class TenantRelay(Relay):
    """Sends the messages of a tenant's outbox as that tenant's, and looks less often the longer the outbox is idle.

    tenant: its name.  options: those of `reliamq.outbox.Relay`.
    """

    def __init__(self, store: OutboxClaims, publisher: Publisher, tenant: str, shared: Shared, **options: Any) -> None:
        super().__init__(store, _Stamping(publisher, tenant), **options)
        self._shared, self._sending = shared, shared.sending
        self._bell, self._busy_at = Wakeup(), time.monotonic()
        self._log = _WithTenant(logging.getLogger("reliamq.outbox"), {"tenant": tenant})

    def wake(self) -> None:
        """Look at once, and often for a while, because a row was inserted whose transaction may still be open."""
        self._busy_at = time.monotonic()
        self._bell.ring()

    def _ringing(self) -> AbstractContextManager[Wakeup]:
        # A commit in this process does not say whose it is, and must not make every tenant look
        return nullcontext(self._bell)

    def _idle_seconds(self) -> float:
        # So all idle tenants of a database together look about as often as one relay without tenants does
        longest = self._poll * max(LEAST_POLLS, self._shared.neighbours())
        seconds = min(time.monotonic() - self._busy_at, longest) * random.uniform(0.75, 1)  # noqa: S311  # spreads load
        return max(self._poll, seconds)

    async def _turn(self, owner: str) -> int | None:
        async with self._shared.turns:
            relayed = await super()._turn(owner)
        if relayed:
            self._busy_at = time.monotonic()
        return relayed


class _Stamping:
    """Passes batches on to a publisher as messages of the tenant from whose outbox they come."""

    def __init__(self, publisher: Publisher, tenant: str) -> None:
        self._publisher, self._tenant = publisher, tenant
        self.route, self.gathering_rounds = publisher.route, publisher.gathering_rounds

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        stamped = [of_tenant(self._tenant, message) for message in batch]
        return await self._publisher.send(stamped, deadline=deadline, chained=chained)


class _WithTenant(logging.LoggerAdapter[logging.Logger]):
    """Begins each line of the log with the name of the tenant."""

    def process(self, msg: Any, kwargs: MutableMapping[str, Any]) -> tuple[Any, MutableMapping[str, Any]]:
        return f"tenant '{(self.extra or {})['tenant']}': {msg}", kwargs
