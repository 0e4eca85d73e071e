"""The server options of the dashboard, which `reliamq ui` and `reliamq dev` share."""

from __future__ import annotations

from typing import Literal

import uvicorn

from reliamq.ui import Page

__all__ = ["server_config"]


def server_config(page: Page, *, shutdown_seconds: int, lifespan: Literal["auto", "off"] = "auto") -> uvicorn.Config:
    """Return uvicorn's configuration. `shutdown_seconds` is how long a shutdown waits for open requests."""
    return uvicorn.Config(
        page,
        lifespan=lifespan,
        log_config=None,
        access_log=False,
        proxy_headers=False,  # the user header is trusted by the proxy's own address, not by the client's
        server_header=False,
        timeout_graceful_shutdown=shutdown_seconds,
    )
