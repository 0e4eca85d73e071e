"""reliamq as a plugin of Litestar: its lifespan, and transactions that commit before the response is sent."""

# No postponed annotations here, because Litestar reads those of the dependencies

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq.app import Reliamq
from reliamq.spi import ConfigurationError
from reliamq.web import Outbox, Publisher, SyncOutbox
from reliamq.web.extras import needing_extra
from reliamq.web.requests import Requests, TenantOf
from reliamq.web.serving import Serving, Where

with needing_extra("litestar"):
    from litestar import Litestar, Request
    from litestar.config.app import AppConfig
    from litestar.datastructures import State
    from litestar.di import NamedDependency, Provide
    from litestar.plugins import InitPlugin
    from litestar.types import ASGIApp

__all__ = ["Outbox", "Publisher", "ReliamqPlugin", "SyncOutbox"]

STACKS = "reliamq.stacks"  # a key in the scope of a request


class ReliamqPlugin(InitPlugin):
    """Opens `app` around the lifespan of a Litestar application, and gives dependencies to its route handlers.

    They are `session`, `outbox` and `publisher`, and for a plain `def` `sync_session` and `sync_outbox`.
    The session commits before the response is sent.  Any exception rolls back, also an `HTTPException`.  A response
    that is returned commits, whatever its status is.  A commit that fails is a 500.
    worker, relay, tenant: see `reliamq.starlette.attach`.
    Raises ConfigurationError that names the wrong argument.
    """

    def __init__(
        self, app: Reliamq, *, worker: Where | None = None, relay: Where = "here", tenant: TenantOf | None = None
    ) -> None:
        self._serving, self._requests = Serving(app, worker, relay), Requests(app, tenant)
        self._work: AsyncExitStack | None = None  # it is set while the lifespan runs

    def on_app_init(self, app_config: AppConfig) -> AppConfig:
        """Add the lifespan and the dependencies.  Raises ConfigurationError if a dependency's name is taken."""
        ours = {"session": self._session, "sync_session": self._sync_session, "publisher": self._publisher}
        dependencies = {name: Provide(one) for name, one in (ours | _OUTBOXES).items()}
        if taken := sorted(dependencies.keys() & app_config.dependencies.keys()):
            raise ConfigurationError(f"ReliamqPlugin provides the dependency '{taken[0]}'; give yours another name")
        app_config.dependencies.update(dependencies)
        app_config.middleware = [_rolling_back, *app_config.middleware]
        app_config.lifespan = [lambda _: self._serving.opened(), *app_config.lifespan, self._ending_work]
        app_config.on_startup.append(self._start_work)  # Litestar calls these hooks after it has entered the lifespans
        return app_config

    def share_state(self, api: Litestar) -> None:
        """Let handlers that are registered from now on take `api.state`, as a `litestar.datastructures.State`.

        A worker in another process runs the lifespan of `api` itself.
        """

        @asynccontextmanager
        async def state() -> AsyncIterator[State]:
            async with AsyncExitStack() as stack:
                if self._work is None:
                    await stack.enter_async_context(api.lifespan())
                yield api.state

        self._serving.provide_state(State, state)

    @asynccontextmanager
    async def _ending_work(self, _: Litestar) -> AsyncIterator[None]:
        try:
            async with AsyncExitStack() as self._work:
                yield
        finally:
            self._work = None

    async def _start_work(self) -> None:
        if self._work is not None:
            await self._work.enter_async_context(self._serving.working())

    async def _session(self, request: Request[Any, Any, Any]) -> AsyncIterator[AsyncSession]:
        async with _stack_of(request) as stack:
            yield await stack.enter_async_context(self._requests.transaction(request))

    async def _sync_session(self, request: Request[Any, Any, Any]) -> AsyncIterator[Session]:
        async with _stack_of(request) as stack:
            yield await stack.enter_async_context(self._requests.sync_transaction(request))

    async def _publisher(self, request: Request[Any, Any, Any]) -> Publisher:
        return Publisher(await self._requests.tenant_of(request))


def _rolling_back(app: ASGIApp) -> ASGIApp:
    """Roll back what a request leaves open, because Litestar ends no dependency if a later dependency raises."""

    async def call(scope: Any, receive: Any, send: Any) -> None:
        stacks = scope[STACKS] = list[AsyncExitStack]()
        try:
            await app(scope, receive, send)
        finally:
            for stack in stacks:  # as a rule they are empty by now
                await stack.__aexit__(RuntimeError, RuntimeError("a dependency has failed"), None)

    return call


def _stack_of(request: Any) -> AsyncExitStack:
    request.scope[STACKS].append(stack := AsyncExitStack())
    return stack


async def _outbox(session: NamedDependency[AsyncSession]) -> Outbox:
    return Outbox(session)


async def _sync_outbox(sync_session: NamedDependency[Session]) -> SyncOutbox:
    return SyncOutbox(sync_session)


_OUTBOXES: dict[str, Any] = {"outbox": _outbox, "sync_outbox": _sync_outbox}
