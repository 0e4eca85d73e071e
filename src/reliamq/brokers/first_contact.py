"""Keeps background work off a broker whose environment could not be checked at startup, because it was down.

Publishers and subscriptions wait for the broker's audit. Identities, checkpoints and restored groups do not.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import cast

from reliamq.spi import Backend, BrokerUnavailable, ConfigurationError

__all__ = ["require_checked", "run_check"]

_pending: dict[int, tuple[Backend, Callable[[Backend], Awaitable[None]]]] = {}
"""The checks that have not passed, by the `id` of their backend, which need not be hashable."""


async def run_check(backend: Backend, check: Callable[[Backend], Awaitable[None]]) -> None:
    """Check a single broker, and raise the errors. Until the check has passed, `require_checked` repeats it."""
    _pending[id(backend)] = (backend, check)
    await check(backend)
    _pending.pop(id(backend), None)


async def require_checked(backend: object) -> None:
    """Raise BrokerUnavailable if a single broker has a check that still fails."""
    if (pending := _pending.get(id(backend))) is None:
        return

    try:
        await run_check(*pending)
    except ConfigurationError as error:
        raise BrokerUnavailable(cast("Backend", backend).url, str(error)) from error
