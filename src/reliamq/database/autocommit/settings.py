"""The server settings that the statements need: READ COMMITTED, and those of `reliamq.database.safeguards.planner`.

A statement cannot apply these to itself, because it is planned before it runs.

- On a direct connection they are session settings. The connection gets its previous settings back before the pool hands
  it to any other code. Transaction settings would double the server's CPU time for claiming and settling a row.
- Behind a pooler such as PgBouncer, session settings would reach other clients, so each statement gets transaction
  settings.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sqlalchemy.exc import DisconnectionError
from sqlalchemy.pool import ConnectionPoolEntry

from reliamq.database.safeguards.pinging import is_relay_checkout
from reliamq.database.safeguards.planner import INDEX_SCAN_SETTINGS
from reliamq.database.transaction_settings import IDLE_TIMEOUT

__all__ = ["APPLY_SESSION_SETTINGS", "RESTORE", "TRANSACTION_SETTINGS", "restore_settings", "restoring"]

SESSION_SETTINGS = {
    **INDEX_SCAN_SETTINGS,
    "plan_cache_mode": "force_generic_plan",  # planning a claim takes longer than running it
    "default_transaction_isolation": "read committed",
}
LOCAL_SETTINGS = {
    **INDEX_SCAN_SETTINGS,
    "idle_in_transaction_session_timeout": IDLE_TIMEOUT,
}
TRANSACTION_SETTINGS = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; " + "; ".join(
    f"SET LOCAL {name} = '{value}'" for name, value in LOCAL_SETTINGS.items()
)

APPLY_SESSION_SETTINGS = (
    "SELECT name, nullif(current_setting(name), set_config(name, NULL, false)), set_config(name, wanted, false) "  # noqa: S608  # constants
    f"FROM (VALUES {', '.join(map(str, SESSION_SETTINGS.items()))}) AS settings (name, wanted)"
)
"""Returns the previous value of each setting, or NULL if that was the default, to which set_config(NULL) resets it."""

RESTORE = "reliamq_restore_settings"
"""The key in `Connection.info` for the statement that undoes `SESSION_SETTINGS`, or None behind a pooler."""


def restoring(previous: Sequence[Sequence[Any]]) -> str:
    """Return the value for `RESTORE`, given the result of `APPLY_SESSION_SETTINGS`."""
    calls = [f"set_config('{name}', {'NULL' if old is None else repr(old)}, false)" for name, old, _ in previous]
    return f"SELECT {', '.join(calls)}"


def restore_settings(connection: Any, record: ConnectionPoolEntry, _proxy: object) -> None:
    """Undo the session settings, unless a relay takes the connection. This listens to the pool's `checkout` event."""
    if record.info.get(RESTORE) is None or is_relay_checkout.get():
        return

    try:
        was_autocommit = connection.autocommit
        connection.autocommit = True  # a rollback would bring the settings back
        cursor = connection.cursor()
        cursor.execute(record.info[RESTORE])
        cursor.close()
        connection.autocommit = was_autocommit
    except Exception as error:  # the pool then replaces the connection
        raise DisconnectionError(f"cannot restore the session's settings: {error}") from error
    del record.info[RESTORE]
