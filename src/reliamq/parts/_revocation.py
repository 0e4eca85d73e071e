"""Drains a partition that is moving to another consumer, without holding its other keys behind a long job.

A partition can move only while none of its handlers runs (C3), so a revoked partition starts no new handler. That is
useless while it has a long job, so it then keeps serving, with the capacity that the remaining partitions do not need.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from typing import Any

from reliamq.parts.window import Window

__all__ = ["cancel_revocation", "has_long_job", "is_drained", "is_paused", "is_revoked", "revoke", "revoke_surplus"]

LONG_JOB_SECONDS = 1.0
RELEASE_SECONDS = 2.0
"""How long a revoked partition waits for the worker to release the deliveries whose handlers have not started."""


def revoke(window: Window[Any]) -> None:
    """Start draining a partition, unless that has already begun."""
    if window._revoked_at is None:
        window._revoked_at = time.monotonic()


def cancel_revocation(window: Window[Any]) -> None:
    window._revoked_at = None


def revoke_surplus[W: Window[Any]](windows: Collection[W], surplus: int) -> Sequence[W]:
    """Revoke and return the `surplus` partitions that are likely to drain first, and keep all others."""
    ordered = sorted(windows, key=lambda window: (has_long_job(window), window.handed > 0, not is_revoked(window)))
    revoked = ordered[: max(0, surplus)]
    for window in revoked:
        revoke(window)
    for window in ordered[len(revoked) :]:
        cancel_revocation(window)
    return revoked


def is_revoked(window: Window[Any]) -> bool:
    return window._revoked_at is not None


def is_paused(window: Window[Any], key: bytes | None = None) -> bool:
    """Return whether a revoked partition must start no handler, or none for a message with this key."""
    return window._revoked_at is not None and not has_long_job(window, other_than=key)


def has_long_job(window: Window[Any], *, other_than: bytes | None = None) -> bool:
    """Return whether a handler has run for a long time, apart from one for the key `other_than`."""
    # A key's next handler starts before the previous message is settled, so its long jobs would follow without a gap.
    started_before = time.monotonic() - LONG_JOB_SECONDS
    keys = (entry.key for entry in window._handed.values() if entry.started and entry._started_at < started_before)
    return any(key is None or key != other_than for key in keys)


def is_drained(window: Window[Any]) -> bool:
    """Return whether a partition is revoked and may be released: none of its handlers runs, and none can start."""
    if window._revoked_at is None or window.started:
        return False
    return not window.handed or time.monotonic() >= window._revoked_at + RELEASE_SECONDS
