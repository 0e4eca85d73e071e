"""The SQL that applies `LockTimeouts` to a transaction, without changing the session's own timeout."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache

from reliamq.idempotency.lock_waits import LockTimeouts

__all__ = ["mysql_lock_timeouts", "postgresql_lock_timeouts"]


@cache
def postgresql_lock_timeouts(timeouts: LockTimeouts) -> tuple[str, str]:
    """Return two expressions for the insert of a processed id, so that the timeouts cost no round trip.

    The first is zero, and belongs in the row's values. The second belongs in RETURNING, which runs after the wait.
    """
    save = "set_config('reliamq.lock_timeout', current_setting('lock_timeout'), true)"
    limit = f"set_config('lock_timeout', '{timeouts.insert:g}s', true)"

    afterwards = "current_setting('reliamq.lock_timeout')"
    if timeouts.handler is not None:
        is_stricter = f"CAST({afterwards} AS interval) BETWEEN '1ms' AND '{timeouts.handler:.0f}s'"
        afterwards = f"CASE WHEN {is_stricter} THEN {afterwards} ELSE '{timeouts.handler:.0f}s' END"

    before = f"CASE WHEN {save} IS NOT NULL THEN 0 * length({limit}) END"  # CASE guarantees the order
    return before, f"set_config('lock_timeout', {afterwards}, true)"


@contextmanager
def mysql_lock_timeouts(
    timeouts: LockTimeouts, execute: Callable[[str], object], close_later: Callable[[], None]
) -> Iterator[None]:
    """Apply the timeouts to the insert in the block. MySQL has this setting only per session, and in whole seconds.

    Args:
        timeouts: The timeouts.
        execute: Executes SQL text on the connection.
        close_later: Keeps the connection from being reused after this transaction.
    """
    seconds = math.ceil(timeouts.insert)
    execute(f"SET @reliamq_lock_wait = @@innodb_lock_wait_timeout, innodb_lock_wait_timeout = {seconds}")

    is_restored = False
    try:
        yield
        if timeouts.handler is None:
            execute("SET innodb_lock_wait_timeout = @reliamq_lock_wait")
            is_restored = True
    finally:
        if not is_restored:
            close_later()
