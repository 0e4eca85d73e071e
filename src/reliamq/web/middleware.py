"""Observes what the application's own sessions do in a request. It changes nothing about them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any

from reliamq.database.fence.watch import SessionWatch
from reliamq.outbox.uncommitted import discard_listeners, noting_commits, report_late_messages

if TYPE_CHECKING:
    from reliamq.database.sessions.factory import SessionFactory

__all__ = ["WATCH_KEY", "SessionObserver"]

WATCH_KEY = "reliamq.session_watch"  # in the ASGI scope of a request


class SessionObserver:
    """An ASGI middleware. A dependency can use a session before reliamq's own dependency begins a transaction.

    Args:
        app: The ASGI application.
        factories: The sessionmakers in `use_sessions`, which may be called later.
    """

    def __init__(self, app: Callable[..., Awaitable[None]], factories: Mapping[bool, SessionFactory]) -> None:
        self.app = app
        self._factories = factories

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "lifespan":
            await self.app(scope, receive, send)
            return

        watch = SessionWatch()
        scope[WATCH_KEY] = watch
        for factory in self._factories.values():
            factory.select_in(watch)

        try:
            await (self._call_in_test if discard_listeners else self.app)(scope, receive, send)
        finally:
            watch.release()

    async def _call_in_test(self, scope: Any, receive: Any, send: Any) -> None:
        """Report a late message when the request ends, because tests often share one session and never close it."""
        has_succeeded = False

        async def note_status(message: Any) -> None:
            nonlocal has_succeeded
            has_succeeded |= message.get("status", 500) < 400
            await send(message)

        with noting_commits() as sessions:
            await self.app(scope, receive, note_status)

        if has_succeeded:
            for session in list(sessions):
                report_late_messages(session)
