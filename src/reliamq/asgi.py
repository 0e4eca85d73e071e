"""Serves health and metrics through a web server that the application already has."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from reliamq.app import Reliamq
from reliamq.telemetry.pages import answer, health_pages, metrics_pages

__all__ = ["Monitor"]

Event = MutableMapping[str, Any]


class Monitor:
    """Serves the pages `livez`, `readyz` and `metrics` as an ASGI application.  Mount it under any path.

    The pages describe the worker and the relay that run in this process.  Create the monitor before `app` is opened.
    metrics: whether to serve the page `metrics`.
    Raises ConfigurationError if the extra `prometheus` is not installed, unless `metrics` is False.
    """

    def __init__(self, app: Reliamq, *, metrics: bool = True) -> None:
        self._pages = {**health_pages(app.health), **(metrics_pages() if metrics else {})}
        app.health()  # from now on the application watches the broker

    async def __call__(
        self, scope: Event, receive: Callable[[], Awaitable[Event]], send: Callable[[Event], Awaitable[None]]
    ) -> None:
        """Answer one HTTP request.  Raises ValueError for other scopes, so a server knows that there is no lifespan."""
        if scope["type"] != "http":
            raise ValueError(f"reliamq's Monitor serves HTTP, and not '{scope['type']}'")
        # Servers differ in whether the path begins with the mount point
        page = answer(self._pages, scope["method"], "/" + scope["path"].rstrip("/").rpartition("/")[2])
        headers = [(b"content-type", page.content_type.encode()), (b"content-length", b"%d" % len(page.body))]
        await send({"type": "http.response.start", "status": page.status, "headers": headers})
        await send({"type": "http.response.body", "body": b"" if scope["method"] == "HEAD" else page.body})
