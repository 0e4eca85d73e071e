"""Observes the replies of a database server, which tell a slow server from a silent one."""

from __future__ import annotations

from collections.abc import Callable

from sqlalchemy import event
from sqlalchemy.ext.asyncio import AsyncEngine

__all__ = ["on_reply"]


def on_reply(engine: AsyncEngine, callback: Callable[[], None]) -> None:
    """Call `callback`, in the context of the waiting task, when the server has answered a statement.

    The listener slows every statement down, so this is only for the engines of background work.
    """

    def notify(*_: object) -> None:
        callback()

    event.listen(engine.sync_engine, "after_cursor_execute", notify)

    # The session's setup has run a statement by then, and the dialect may need eight more round trips
    if engine.dialect.name == "postgresql":
        event.listen(engine.sync_engine, "connect", notify, insert=True)
