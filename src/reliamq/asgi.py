"""Serves health checks and metrics from the application's existing ASGI server."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from reliamq.app import Internals, Reliamq, databases_of
from reliamq.app.web_readiness import WebReadiness
from reliamq.telemetry.pages import answer, health_pages, metrics_pages

__all__ = ["Monitor"]

Event = MutableMapping[str, Any]


class Monitor:
    """An ASGI application with the endpoints `livez`, `readyz` and `metrics`. Mount it under any path.

    The endpoints report on the worker and the relay of this process. Create the monitor before `app` is opened.

    Args:
        app: The application to monitor.
        metrics: Whether to serve the `metrics` endpoint.
        web: Whether this process serves requests, so that `readyz` passes while the database of its outbox answers,
            and shows the problems of the worker, the relay and the broker as warnings. By default, that is so if `app`
            is attached to a web framework, or is Django's. It has no effect without an outbox.

    Raises:
        ConfigurationError: `metrics` is true, and the `prometheus` extra is not installed.
    """

    def __init__(self, app: Reliamq, *, metrics: bool = True, web: bool | None = None) -> None:
        self._app = app
        self._web = web
        self._web_readiness = WebReadiness(app)
        self._pages = {**health_pages(app.health), **(metrics_pages() if metrics else {})}
        app.health()  # the first call enables monitoring of the broker

    async def __call__(
        self, scope: Event, receive: Callable[[], Awaitable[Event]], send: Callable[[Event], Awaitable[None]]
    ) -> None:
        """Handle one HTTP request.

        Raises:
            ValueError: The scope is not `http`. ASGI servers take this to mean that lifespan events are unsupported.
        """
        if scope["type"] != "http":
            raise ValueError(f"reliamq's Monitor only supports the scope type 'http', not '{scope['type']}'")

        # Servers differ in whether the path includes the mount point, so only its last segment is used
        endpoint = scope["path"].rstrip("/").rpartition("/")[2]
        pages = self._pages
        if endpoint == "readyz" and self._is_web_process():
            health = await self._web_readiness.health()
            pages = dict(health_pages(lambda: health))
        page = answer(pages, scope["method"], "/" + endpoint)

        headers = [(b"content-type", page.content_type.encode()), (b"content-length", b"%d" % len(page.body))]
        await send({"type": "http.response.start", "status": page.status, "headers": headers})
        await send({"type": "http.response.body", "body": b"" if scope["method"] == "HEAD" else page.body})

    def _is_web_process(self) -> bool:
        serves_requests = Internals(self._app).serves_requests if self._web is None else self._web
        return serves_requests and databases_of(self._app).has_outbox
