"""Attaches an application to a FastAPI application."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar

from fastapi import FastAPI

from reliamq import starlette
from reliamq.app import Reliamq
from reliamq.fastapi.injecting import injected
from reliamq.spi.arguments import need
from reliamq.web.requests import TenantOf
from reliamq.web.serving import Where

__all__ = ["Attachment", "attach"]

R = TypeVar("R")


@dataclass(frozen=True)
class Attachment:
    """Lets handlers share the dependencies of a FastAPI application.  `attach` returns it."""

    api: FastAPI

    def inject(self, function: Callable[..., R]) -> Callable[..., R]:
        """Fill the parameters of a handler that have a `Depends`.  Put this decorator under `@app.handler`.

        The dependencies run for each attempt, and honour `dependency_overrides`.  `Session` and `Outbox` are the
        handler's own transaction.  The code after a `yield` runs before the commit, and cannot hide an exception.
        Raises HandlerSignatureError if a dependency needs a request or has `scope="lifespan"`, or if it is async and
        the handler is a plain `def`.
        """
        return injected(function, self.api)


def attach(
    api: FastAPI, app: Reliamq, *, worker: Where | None = None, relay: Where = "here", tenant: TenantOf | None = None
) -> Attachment:
    """Open `app` in the lifespan of `api`.  `reliamq.starlette.attach` explains the parameters."""
    need(isinstance(api, FastAPI), "attach: api", "a FastAPI", api)
    starlette.attach(api, app, worker=worker, relay=relay, tenant=tenant)
    return Attachment(api)
