"""Keeps the locks of a frozen worker from using up the connections of a healthy one (C3).

A frozen worker's messages are redelivered, but its transactions stay open. So the insert of a processed id waits only
briefly, and then its message is postponed, which uses up no attempt. Such messages are retried one at a time.

Those transactions also lock the application's rows, which other messages may need. So while a processed id is
locked, the handlers' own statements get a short lock timeout too, with the same treatment.
"""

from __future__ import annotations

import random
import time
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any, NamedTuple

from reliamq.database.faults import LOCK_TIMEOUT_CODES, has_code
from reliamq.handlers import DeadLetter
from reliamq.idempotency.late_threads import OUTAGE_PAUSE
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.spi import EffectBusy, ProcessedId

__all__ = ["LockTimeouts", "LockWait", "LockWaits"]


WAIT_SECONDS = 2.0
SHORT_WAIT_SECONDS = 0.1
"""The wait for a processed id while others are known to be locked. A frozen batch can lock hundreds."""
REMEMBER_SECONDS = 120.0
"""A postponed message is forgotten after this time without an attempt, because another worker may have it by now."""
REPORT_SECONDS = 30.0
LOCKED = "another transaction holds a lock that the message needs"


class LockTimeouts(NamedTuple):
    """For how many seconds the statements of a transaction wait for a lock.

    Attributes:
        insert: The limit for the insert of the processed id.
        handler: The limit for later statements, or None for the session's own.
    """

    insert: float = WAIT_SECONDS
    handler: float | None = None


WHILE_BLOCKED = LockTimeouts(SHORT_WAIT_SECONDS, WAIT_SECONDS)


class LockWait:
    """The progress of one attempt, which shows whose lock timeout has expired."""

    __slots__ = ("_waits", "_was_limited", "is_in_handler", "resource")

    def __init__(self, waits: LockWaits) -> None:
        self._waits = waits
        self._was_limited = False
        self.is_in_handler = False
        self.resource: object = None

    def transact[E, T](
        self,
        transact: Callable[[ProcessedId, Callable[[Any], E]], T],
        identity: ProcessedId,
        effect: Callable[[Any], E],
    ) -> T:
        """Call `transact(identity, effect)`, and record when it reaches the effect."""

        def enter_handler(resource: Any) -> E:
            self._was_limited |= self._waits.limits_handlers
            self.is_in_handler = True
            self.resource = resource
            return effect(resource)

        self._was_limited = self._waits.limits_handlers
        self.is_in_handler = False
        return transact(identity, enter_handler)

    def may_rerun(self, is_conflict: Callable[[Exception], bool], error: Exception) -> bool:
        """Return whether to repeat the transaction at once. On MySQL, any lock timeout looks like a conflict."""
        return is_conflict(error) and not self.has_expired(error)

    def has_expired(self, error: Exception) -> bool:
        """Return whether an error is a lock timeout that reliamq has set, as opposed to one of the user's."""
        is_limited = self._was_limited or not self.is_in_handler
        return is_limited and not isinstance(error, DeadLetter) and has_code(error, *LOCK_TIMEOUT_CODES)


class LockWaits:
    """Tracks the messages of one inbox that wait for locks.

    Args:
        report: Logs the sessions that block a message.
        is_batch: Returns whether a handler's session or connection covers several messages.
    """

    def __init__(self, report: Callable[[ProcessedId], Awaitable[None]], is_batch: Callable[[object], bool]) -> None:
        self._report = report
        self._is_batch = is_batch
        self._report_throttle = LogThrottle(REPORT_SECONDS)
        self._locked_ids: dict[ProcessedId, float] = {}  # with the time of the last timeout
        self._locked_rows: dict[ProcessedId, float] = {}  # the messages whose handlers were blocked
        self._is_retrying = False
        self._normal = LockTimeouts()

    @property
    def limits_handlers(self) -> bool:
        """Whether handlers currently get the short lock timeout."""
        return bool(self._locked_ids)

    def limit_late_threads(self, timeout: timedelta) -> None:
        """End any wait for a lock after the handlers' longest `timeout`, which cannot stop a thread."""
        self._normal = LockTimeouts(handler=timeout.total_seconds() + WAIT_SECONDS)

    def timeouts(self) -> LockTimeouts:
        """Return the limits for a transaction that begins now. Any thread may call this."""
        return WHILE_BLOCKED if self._locked_ids else self._normal

    async def run(self, identity: ProcessedId, apply: Callable[[LockWait], Awaitable[bool]]) -> bool:
        """Make an attempt at a message, and return its result. Raises EffectBusy if the message is blocked."""
        is_retry = bool(self._locked_ids) and self._is_blocked(identity)
        if is_retry:
            if self._is_retrying:
                raise _busy()
            self._is_retrying = True

        wait = LockWait(self)
        try:
            is_applied = await apply(wait)
        except Exception as error:
            if wait.has_expired(error):
                await self._note_timeout(identity, wait)
                raise _busy() from error
            if is_retry and wait.is_in_handler:
                self._note_release(identity)
            raise
        finally:
            if is_retry:
                self._is_retrying = False

        if is_retry:
            self._note_release(identity)
        return is_applied

    def _is_blocked(self, identity: ProcessedId) -> bool:
        expired = time.monotonic() - REMEMBER_SECONDS
        for blocked in (self._locked_ids, self._locked_rows):
            while blocked and blocked[oldest := next(iter(blocked))] < expired:
                del blocked[oldest]

        if not self._locked_ids:
            self._reset()
        return identity in self._locked_ids or identity in self._locked_rows

    async def _note_timeout(self, identity: ProcessedId, wait: LockWait) -> None:
        if wait.is_in_handler and self._is_batch(wait.resource):
            return  # any of its messages may be the blocked one, and they run one at a time next

        blocked = self._locked_rows if wait.is_in_handler else self._locked_ids
        now = time.monotonic()
        blocked.pop(identity, None)
        blocked[identity] = now  # at the end, so that the oldest entry comes first

        if self._report_throttle.admit():
            await self._report(identity)

    def _note_release(self, identity: ProcessedId) -> None:
        self._locked_rows.pop(identity, None)
        if identity in self._locked_ids:  # the transactions of a frozen worker end together
            self._reset()

    def _reset(self) -> None:
        self._locked_ids.clear()
        self._locked_rows.clear()


def _busy() -> EffectBusy:
    return EffectBusy(OUTAGE_PAUSE * random.uniform(0.5, 1.5), LOCKED)  # noqa: S311  # so that each gets its retry
