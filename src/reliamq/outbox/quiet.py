"""A relay that polls less often while its outbox is empty, for as long as every commit is announced.

No relay can know that all producers notify it. So it polls at the full rate in any of these cases:

- It is not listening.
- It has recently been woken or has found a row. A notification can precede its commit, or be lost with its process.
- The outbox has a row that it cannot claim yet, because of a retry delay or another relay's lease.
- It has ever found a message that was not announced. That message is the only one that the slow polling delays.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import anyio
from sqlalchemy.exc import SQLAlchemyError

from reliamq.outbox.delayed import POLL_SECONDS
from reliamq.outbox.relay import Relay, sleep_until_set
from reliamq.outbox.wakeup import Wakeup
from reliamq.spi import OutboxClaims, OutboxRow, Publisher

__all__ = ["QuietRelay"]

QUIET_AFTER_SECONDS = 5.0
UNANNOUNCED = "a message of topic '%s' was added without a notification, so the relay keeps polling every %g s"


class QuietRelay(Relay):
    """Polls a quiet outbox only as often as the table of delayed messages, and both with one statement.

    Args:
        store: The outbox. Unless it has the `_peek` of a `reliamq.outbox.SqlOutboxStore`, polling never slows down.
        publisher: The broker's publisher.
        may_slow_down: Returns whether the settings allow that, and this process receives notifications now.
        **options: The options of `reliamq.outbox.Relay`.
    """

    def __init__(
        self, store: OutboxClaims, publisher: Publisher, may_slow_down: Callable[[], bool], **options: Any
    ) -> None:
        super().__init__(store, publisher, **options)
        self._peek: Callable[[float], Awaitable[tuple[bool, float]]] | None = getattr(store, "_peek", None)
        self._may_slow_down = may_slow_down
        self._busy_at = time.monotonic()
        self._is_unannounced = False

    async def _wait_for_rows(self, stop: anyio.Event, wakeup: Wakeup) -> None:
        is_woken = await sleep_until_set(self._poll, stop, wakeup)
        if not is_woken and time.monotonic() < self._busy_at + QUIET_AFTER_SECONDS:
            return

        if not is_woken:
            try:
                await self._wait_quietly(stop, wakeup)
            except (SQLAlchemyError, OSError) as error:
                self._outage_log.warning("the relay waits for the database: %s", error)
        self._busy_at = time.monotonic()

    async def _wait_quietly(self, stop: anyio.Event, wakeup: Wakeup) -> None:
        while self._peek is not None and self._may_slow_down() and self._health.waits.is_working:
            has_rows, until_due = await self._with_database_timeout(self._peek(self._lease.total_seconds()))
            if until_due <= 0:
                return
            if has_rows:  # the notification may be on its way, or the relay of the producer's process may send them
                self._is_unannounced = not await sleep_until_set(self._poll, stop, wakeup)
                return

            if await sleep_until_set(min(until_due, POLL_SECONDS), stop, wakeup):
                return
            await self._clean()

    async def _claim(self, owner: str) -> Sequence[OutboxRow]:
        is_unannounced = self._is_unannounced
        self._is_unannounced = False

        rows = await super()._claim(owner)
        if rows:
            self._busy_at = time.monotonic()
            if is_unannounced and not rows[0].attempts:
                self._peek = None
                self._log.info(UNANNOUNCED, rows[0].message.topic, self._poll)
        return rows
