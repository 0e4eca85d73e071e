"""A relay that claims only when a commit has announced rows, for as long as every commit is announced.

It polls only as often as for delayed messages, and both tables with one statement. No relay can know that all producers
notify it, so it polls at the full rate in any of these cases:

- It is not listening.
- It has recently been woken and found no row. A notification can precede its commit.
- The outbox has a row that it cannot claim yet, because of a retry delay or another relay's lease.
- Within the last hour, it has found a message that was not announced. It forgets this if a notification follows
  shortly, because that of a busy producer can be late.

A notification wakes every relay, but one is enough for a light load. So a relay that loses a row to a younger one
ignores notifications for a while, or until its polls find a row to send. The youngest relay never does, and in a
rolling deploy it is the last to stop.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any

from sqlalchemy.exc import SQLAlchemyError

from reliamq.outbox.claimed import ClaimedRows
from reliamq.outbox.delayed import POLL_SECONDS
from reliamq.outbox.relay import Relay
from reliamq.outbox.wakeup import Wakeup
from reliamq.spi import OutboxClaims, OutboxRow, Publisher

__all__ = ["QuietRelay"]

EARLY_NOTIFICATION_SECONDS = 5.0
LATE_NOTIFICATION_SECONDS = 0.5
UNANNOUNCED_SECONDS = 3600.0
MUTED_SECONDS = 30.0
UNANNOUNCED = "a message of topic '%s' was added without a notification, so the relay polls every %g s for an hour"


@dataclass(slots=True)
class _UnannouncedMessage:
    """The latest message that a poll has found before any notification."""

    topic: str
    claimed_at: float
    may_be_announced_late: bool = True

    @property
    def age(self) -> float:
        return time.monotonic() - self.claimed_at


class QuietRelay(Relay):
    """Saves the statements that would find nothing.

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
        self.name += f"@{time.time_ns() // 1_000_000:x}"
        self._peek: Callable[[float], Awaitable[tuple[bool, float]]] | None = getattr(store, "_peek", None)
        self._may_slow_down = may_slow_down
        self._last_claim: Sequence[OutboxRow] = ()
        self._peeked_at = -inf
        self._due_at = inf
        self._muted_until = -inf
        self._expects_rows_until = -inf
        self._has_seen_unannounced_rows = False  # in the wait before the next claim
        self._unannounced: _UnannouncedMessage | None = None

    @property
    def _relies_on_notifications(self) -> bool:
        is_announced = self._unannounced is None or self._unannounced.age >= UNANNOUNCED_SECONDS
        return is_announced and self._may_slow_down() and self._health.waits.is_working

    async def _wait_for_rows(self, wakeup: Wakeup) -> None:
        wakeup.muted_until = self._muted_until if self._relies_on_notifications else -inf
        try:
            is_woken = await self._wait_quietly(wakeup)
        except (SQLAlchemyError, OSError) as error:
            self._outage_log.warning("the relay waits for the database: %s", error)
            is_woken = await wakeup.wait(self._poll)

        if is_woken:
            self._expects_rows_until = time.monotonic() + EARLY_NOTIFICATION_SECONDS
        self._check_for_late_notification(is_woken)

    def _check_for_late_notification(self, is_woken: bool) -> None:
        message = self._unannounced
        if message is None or not message.may_be_announced_late:
            return

        if is_woken:
            self._unannounced = None
        elif message.age >= LATE_NOTIFICATION_SECONDS:
            self._log.info(UNANNOUNCED, message.topic, self._poll)
            message.may_be_announced_late = False

    async def _wait_quietly(self, wakeup: Wakeup) -> bool:
        """Return True when the relay is woken, and False when it must claim for another reason."""
        while self._peek is not None and self._relies_on_notifications:
            is_muted = wakeup.is_muted
            if not is_muted and time.monotonic() < self._expects_rows_until:
                break

            if await wakeup.wait(min(self._peeked_at + POLL_SECONDS, self._due_at) - time.monotonic()):
                return True

            await self._clean()
            has_rows, until_due = await self._with_database_timeout(self._peek(self._lease.total_seconds()))
            self._peeked_at = time.monotonic()
            self._due_at = self._peeked_at + max(until_due, self._poll)
            if until_due <= 0:
                return False
            if has_rows:  # the notification may be on its way, or the relay of the producer's process may send them
                self._expects_rows_until = self._peeked_at + POLL_SECONDS
                is_woken = await wakeup.wait(self._poll)
                self._has_seen_unannounced_rows = not is_woken and not is_muted
                return is_woken

        return await wakeup.wait(self._poll)

    async def _claim(self, owner: str) -> Sequence[OutboxRow]:
        if owner != self.name:  # the task that helps with a backlog
            return await super()._claim(owner)

        previous = self._last_claim
        is_unannounced = self._has_seen_unannounced_rows
        self._last_claim = ()
        self._has_seen_unannounced_rows = False
        if isinstance(previous, ClaimedRows) and previous.is_last:
            return ()

        rows = await super()._claim(owner)
        self._last_claim = rows
        if rows:
            self._muted_until = -inf
            self._expects_rows_until = -inf
            if is_unannounced and not rows[0].attempts:
                self._unannounced = _UnannouncedMessage(rows[0].message.topic, time.monotonic())
        elif isinstance(rows, ClaimedRows) and any(map(self._is_younger, rows.competitors)):
            self._muted_until = time.monotonic() + MUTED_SECONDS
            self._expects_rows_until = -inf
        return rows

    def _is_younger(self, competitor: str) -> bool:
        return _start_of(competitor) > _start_of(self.name)


def _start_of(owner: str) -> str:
    """Return the start time in the name of a lease's owner, in hexadecimal. It is empty for other kinds of relays."""
    return owner.partition("@")[2].removesuffix("/2")
