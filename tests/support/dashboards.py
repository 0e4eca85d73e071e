"""Serves dashboards, and other ASGI applications, on loopback ports."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import Any

import uvicorn
from starlette.applications import Starlette
from starlette.routing import Mount

from reliamq import Reliamq
from reliamq.settings import UiSettings
from reliamq.ui import Page

TOKEN = "r" * 16
READERS = UiSettings(reader_token=TOKEN, read_only=True)


@asynccontextmanager
async def serving(site: Any) -> AsyncIterator[str]:
    """Yield the URL of an ASGI application."""
    config = uvicorn.Config(site, log_config=None, ws="none", lifespan="off", interface="asgi3", access_log=False)
    config.load()
    server = uvicorn.Server(config)
    server.lifespan = config.lifespan_class(config)

    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await server.startup([listening])
        try:
            yield f"http://127.0.0.1:{listening.getsockname()[1]}"
        finally:
            await server.shutdown()


@asynccontextmanager
async def service_settings(
    app: Reliamq, access: str = "url", logins: UiSettings | None = None
) -> AsyncIterator[dict[str, str]]:
    """Yield the entry of `services` that reads an application by its `database`, or by the `url` of its dashboard."""
    if access == "database":
        yield {"database": str(app.settings.database)}
        return

    logins = logins or UiSettings(peer_token=TOKEN)  # not a constant, because version 0.3 imports this module too
    async with aclosing(Page(app, logins)) as page, serving(Starlette(routes=[Mount("/ops", page)])) as url:
        yield {"url": f"{url}/ops/", "token": TOKEN}
