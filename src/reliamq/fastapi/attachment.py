"""Attaches a reliamq application to a FastAPI application."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from fastapi import FastAPI

from reliamq import starlette
from reliamq.app import Reliamq
from reliamq.fastapi.injection import inject_dependencies
from reliamq.spi.arguments import need
from reliamq.web import Where
from reliamq.web.requests import TenantOf

__all__ = ["Attachment", "attach"]


@dataclass(frozen=True)
class Attachment:
    """The result of `attach`. It lets handlers use the dependencies of the FastAPI application."""

    api: FastAPI

    def inject[R](self, function: Callable[..., R]) -> Callable[..., R]:
        """Resolve the `Depends` parameters of a handler. Put this decorator below `@app.handler`.

        Dependencies run once per attempt, and respect `dependency_overrides`. `Session` and `Outbox` use the handler's
        own transaction. The exit code of a dependency with `yield` runs before the commit, and cannot suppress an
        exception.

        Raises:
            HandlerSignatureError: A dependency needs a request, has `scope="lifespan"`, or is async while the handler
                is a plain `def`.
        """
        return inject_dependencies(function, self.api)


def attach(
    api: FastAPI, app: Reliamq, *, worker: Where | None = None, relay: Where = "here", tenant: TenantOf | None = None
) -> Attachment:
    """Open `app` in the lifespan of `api`. See `reliamq.starlette.attach` for the parameters and errors."""
    need(isinstance(api, FastAPI), "attach: api", "a FastAPI", api)
    starlette.attach(api, app, worker=worker, relay=relay, tenant=tenant)
    return Attachment(api)
