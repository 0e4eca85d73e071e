"""Subjects an outbox store to the other relays of its database. `reliamq.deployment.relays` decides what it may do.

The check is in a context variable, because the caller of `Reliamq.run_relay` may create the store, and wrap it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import timedelta

from reliamq.runtime.waits import Reason
from reliamq.spi import ReliamqError

__all__ = ["NotAdmitted", "admitted_by", "may_expire_rows", "require_admission"]

Check = Callable[[], Awaitable[timedelta]]

_check: ContextVar[Check | None] = ContextVar("reliamq_relay_admission", default=None)


class NotAdmitted(ReliamqError):
    """A check directly before a claim has found a reason to wait. See `reliamq.runtime.waits.Wait`."""

    def __init__(self, reason: Reason, detail: str = "") -> None:
        super().__init__(reason.value.cause.format(detail))
        self.reason = reason
        self.detail = detail


@contextmanager
def admitted_by(check: Check) -> Iterator[None]:
    """Make `require_admission` call `check`, in the block and in the tasks that it starts."""
    token = _check.set(check)
    try:
        yield
    finally:
        _check.reset(token)


async def require_admission() -> timedelta:
    """Return how long other relays keep sent rows, if that overrides this relay's setting, and otherwise zero.

    Raises:
        NotAdmitted: This relay must not claim rows.
    """
    check = _check.get()
    return timedelta(0) if check is None else await check()


async def may_expire_rows() -> bool:
    """Return whether this relay's `outbox.keep` decides when sent rows expire."""
    try:
        return not await require_admission()
    except NotAdmitted:
        return False
