"""Opens an application in the lifespan of a web server, and optionally runs its worker and its relay there.

The startup order is: the application, the user's lifespan, the relay, the worker. Shutdown is in reverse order. The
user's lifespan can therefore publish, and handlers only run while it is active.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any, Literal

import anyio

from reliamq.app import Internals, Reliamq, broker_optional, databases_of
from reliamq.runtime.backoff import RestartDelay
from reliamq.runtime.tasks import end_tasks
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need
from reliamq.telemetry.logs import enable_loggers

__all__ = ["LifespanRunner", "Where"]

logger = logging.getLogger("reliamq.web")

Where = Literal["here", "apart"]
"""Where a worker or a relay runs: in the web server's process (`"here"`), or in a separate process (`"apart"`)."""
Service = Callable[[anyio.Event], Awaitable[None]]
"""The worker or the relay. It runs until the event is set."""

WORKER_NOT_CONFIGURED = (
    'the application has handlers, but this process does not run them; pass worker="here", or pass worker="apart" and '
    "start 'reliamq run'"
)
ALREADY_OPEN = (
    "the application is already open, so the web application's lifespan will not start a worker or a relay; except in "
    "tests, let only the lifespan open it, and call reliamq.sync.close() after any earlier reliamq.sync.publish()"
)
LIFESPAN_REPLACED = (
    "the web application's lifespan was replaced after attach(), so it neither opens the application nor starts a "
    "worker or a relay; set the lifespan before calling attach()"
)


class LifespanRunner:
    """Runs an application inside a web server. See `reliamq.starlette.attach` for the parameters."""

    def __init__(self, app: Reliamq, worker: Where | None, relay: Where) -> None:
        need(isinstance(app, Reliamq), "app", "a Reliamq", app)
        need(worker in ("here", "apart", None), "worker", '"here" or "apart"', worker)
        need(relay in ("here", "apart"), "relay", '"here" or "apart"', relay)

        Internals(app).set_attached()
        self._app = app
        self._worker = worker
        self._relay = relay
        self._owns_app = False  # true while `open_app` keeps the application open
        self.used_by_worker = False

    @asynccontextmanager
    async def open_app(self) -> AsyncIterator[None]:
        """Keep the application open during the block. If it is already open, as in a test, only log a warning."""
        if self._app.is_open:
            # A separate worker runs the whole lifespan to get its state
            if not self.used_by_worker and not Internals(self._app).defers_to_harness:
                logger.warning(ALREADY_OPEN)
            yield
            return

        self._check_worker()
        async with AsyncExitStack() as stack:
            with broker_optional(self._app):
                await stack.enter_async_context(self._app)

            self._owns_app = True
            try:
                yield
            finally:
                self._owns_app = False

    @asynccontextmanager
    async def run_services(self) -> AsyncIterator[None]:
        """Run the relay and the worker during the block, if they are `"here"` and `open_app` opened the application.

        On exit, running handlers have `worker.stop_deadline` to finish (C8). On cancellation, they are cancelled too.
        """
        enable_loggers()  # the web application's lifespan may have configured logging
        app = self._app
        if not app.is_open:
            logger.warning(LIFESPAN_REPLACED)

        async with AsyncExitStack() as stack:
            if self._owns_app and self._relay == "here" and databases_of(app).has_outbox:
                stack.enter_context(Internals(app).allowing_standby())
                await stack.enter_async_context(_run_in_background("relay", app.run_relay))
            if self._owns_app and self._worker == "here":
                await stack.enter_async_context(_run_in_background("worker", app.run_worker))
            yield

    def provide_state[T](self, state_type: type[T], open_state: Callable[[], AbstractAsyncContextManager[T]]) -> None:
        """Provide the web application's lifespan state to handlers.

        Args:
            state_type: The parameter type with which a handler requests the state.
            open_state: Entered by each worker, but only if a handler requests the state, because running a lifespan
                can be expensive.
        """

        def open_if_requested() -> Any:
            self.used_by_worker = True
            is_requested = any(
                requested is state_type for handler in self._app.handlers for _, requested in handler.provided
            )
            return open_state() if is_requested else state_type()

        self._app.provide(state_type, open_if_requested, replace=True)

    def _check_worker(self) -> None:
        if self._worker is None and self._app.handlers:
            logger.warning(WORKER_NOT_CONFIGURED)
        if self._worker == "here" and not self._app.handlers:
            raise ConfigurationError('worker is "here", but the application has no handlers; import their modules')


@asynccontextmanager
async def _run_in_background(name: str, service: Service) -> AsyncIterator[None]:
    """Run a service during the block. Then stop it gracefully, or cancel it if the block raised an exception."""
    # Not a task group: it would wrap the block's errors, and a framework may exit the block in a different task
    stop = anyio.Event()
    task = asyncio.create_task(_supervise(name, service, stop), name=f"reliamq's {name}")
    try:
        yield
        stop.set()
        await asyncio.wait({task})
    finally:
        with anyio.CancelScope(shield=True):
            await end_tasks({task})


async def _supervise(name: str, service: Service, stop: anyio.Event) -> None:
    """Restart a service whenever it exits, as `reliamq run` does with a process, until `stop` is set."""
    backoff = RestartDelay()
    while not stop.is_set():
        started = time.monotonic()
        try:
            await service(stop)
        except Exception:
            logger.exception("the %s crashed; restarting it after a delay, unless the server is shutting down", name)

        with anyio.move_on_after(backoff.after(time.monotonic() - started)):
            await stop.wait()
