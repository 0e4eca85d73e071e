"""Runs the user's `on_connect` hooks on a new connection."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from reliamq.database.faults import codes_of
from reliamq.runtime.errors import summarize_error

__all__ = ["Hooks", "SetupFailed", "run_hooks"]

type Hooks = Sequence[Callable[[Any], Any]]

SETTINGS = """(
    SELECT md5(concat(current_user, string_agg(name || setting, ',' ORDER BY name))) FROM pg_catalog.pg_settings
    WHERE source = 'session' AND name <> 'jit' AND name !~ '^transaction_'
)"""  # asyncpg sets and restores jit when it looks up a type
SETTINGS_CHANGED = "RQ001"
SAVE_SETTINGS = f"SELECT set_config('reliamq.settings', {SETTINGS}, true)"
COMPARE_SETTINGS = f"""DO $$ BEGIN
    IF current_setting('reliamq.settings', true) NOT IN ('', {SETTINGS}) THEN
        RAISE SQLSTATE '{SETTINGS_CHANGED}';
    END IF;
END $$"""
NO_SETTINGS_BEHIND_POOLER = (
    "an on_connect hook changes a setting of the session, but behind a pooler such as PgBouncer, each transaction may "
    "get another session; use ALTER ROLE … SET, or SET LOCAL in each transaction. If the proxy gives each connection "
    "its own session, as Neon's direct endpoint does, add proxy_keeps_sessions=true to the database URL"
)


class SetupFailed(ConnectionError):
    """An `on_connect` hook has failed. To a handler this is an outage, because no message is at fault."""


async def run_hooks(
    hooks: Hooks, connection: Any, execute: Callable[[str], Awaitable[object]], *, is_behind_pooler: bool
) -> None:
    """Call each hook. The caller commits afterwards, or closes the connection after an error.

    Args:
        hooks: The hooks for this kind of connection.
        connection: Their argument.
        execute: Executes a statement in the connection's transaction.
        is_behind_pooler: Whether the connection leads to a pooler such as PgBouncer.

    Raises:
        SetupFailed: A hook has failed, or has changed a setting behind a pooler.
    """
    if is_behind_pooler:
        await execute(SAVE_SETTINGS)

    for hook in hooks:
        try:
            result = hook(connection)
            if inspect.isawaitable(result):
                await result
            await execute("SELECT 1")  # if the hook has caught an error, PostgreSQL's commit would silently roll back
        except Exception as error:  # from the user's function
            raise SetupFailed(f"the on_connect hook {hook.__name__} failed: {summarize_error(error)}") from error

    if is_behind_pooler:
        try:
            await execute(COMPARE_SETTINGS)
        except Exception as error:  # driver errors have no common base class
            if SETTINGS_CHANGED not in codes_of(error):
                raise
            raise SetupFailed(NO_SETTINGS_BEHIND_POOLER) from None
