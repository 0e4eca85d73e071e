"""Finds the exception because of which a session is being closed, to tell a rollback from a forgotten commit."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from functools import partial

from sqlalchemy.ext.asyncio import async_session
from sqlalchemy.orm import Session

__all__ = ["exception_at_close", "track_async_close"]

EXCEPTION = "reliamq_exception_at_close"
"""The `Session.info` key that is present while an AsyncSession closes."""


def track_async_close(session: Session) -> None:
    """Make `exception_at_close` work for the session of an AsyncSession, which closes in another task."""
    if (outer := async_session(session)) is not None and "close" not in vars(outer):
        vars(outer)["close"] = partial(_begin_close, session, outer.close)


def exception_at_close(session: Session) -> BaseException | None:
    """Return the exception that the code which closes the session is handling, or None."""
    return sys.exception() or session.info.get(EXCEPTION)


def _begin_close(session: Session, close: Callable[[], Awaitable[None]]) -> Awaitable[None]:
    return _close(session, close, sys.exception())  # this still runs in the caller's task


async def _close(session: Session, close: Callable[[], Awaitable[None]], exception: BaseException | None) -> None:
    session.info[EXCEPTION] = exception
    try:
        await close()
    finally:
        session.info.pop(EXCEPTION, None)
