"""Opens an application in the lifespan of a web server, and runs its worker and its relay there if the user says so.

The order is: the application opens, the user's lifespan begins, the relay starts, the worker starts.  They end in the
reverse order.  So the user's lifespan can publish, and no handler runs without it.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any, Literal, TypeVar

import anyio

from reliamq.app import Reliamq, broker_optional
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.tasks import end_tasks
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need
from reliamq.telemetry.logs import enable_loggers

__all__ = ["Serving", "Where"]

logger = logging.getLogger("reliamq.web")
T = TypeVar("T")
Where = Literal["here", "apart"]
"""Whether a worker or a relay runs in the process of the web server, or in a process of its own."""
Work = Callable[[anyio.Event], Awaitable[None]]
STEADY_SECONDS = 10.0
"""After work that ran for so long, the pauses begin with the shortest again."""
NOBODY_RUNS = (
    'the application has handlers, but this process does not run them; say worker="here", or say worker="apart" and '
    "start 'reliamq run'"
)
OPEN_ALREADY = (
    "the application is open already, so the lifespan of the web application starts no worker and no relay; outside "
    "of a test, let only the lifespan open it, and call reliamq.sync.close() after an earlier reliamq.sync.publish"
)


class Serving:
    """Runs an application beside a web server.  worker, relay: where they run; None: the user has not said it."""

    def __init__(self, app: Reliamq, worker: Where | None, relay: Where) -> None:
        need(isinstance(app, Reliamq), "app", "a Reliamq", app)
        need(worker in ("here", "apart", None), "worker", '"here" or "apart"', worker)
        need(relay in ("here", "apart"), "relay", '"here" or "apart"', relay)
        self._app, self._worker, self._relay = app, worker, relay
        self._has_opened = self._serves_worker = False

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        """Keep the application open during the block.  If somebody else has opened it, such as a test, only warn."""
        if self._app.is_open:
            if not self._serves_worker:  # a worker apart runs the whole lifespan of Litestar, to get its state
                logger.warning(OPEN_ALREADY)
            yield
            return
        self._check_worker()
        async with AsyncExitStack() as stack:
            with broker_optional(self._app):
                await stack.enter_async_context(self._app)
            self._has_opened = True
            try:
                yield
            finally:
                self._has_opened = False

    @asynccontextmanager
    async def working(self) -> AsyncIterator[None]:
        """Run what is to run here during the block, if `opened` has opened the application.

        At the end, running handlers have `worker.stop_deadline` to finish (C8).  Cancelled: they are cancelled.
        """
        enable_loggers()  # the web application's lifespan may have configured logging
        app = self._app
        async with AsyncExitStack() as stack:
            if self._has_opened and self._relay == "here" and (app.settings.database or app.tenants):
                await stack.enter_async_context(_running("relay", app.run_relay))
            if self._has_opened and self._worker == "here":
                await stack.enter_async_context(_running("worker", app.run_worker))
            yield

    def provide_state(self, kind: type[T], state: Callable[[], AbstractAsyncContextManager[T]]) -> None:
        """Give handlers the state of the web application's lifespan, as parameters of type `kind`.

        state: is entered by each worker, but only if a handler has such a parameter, because a lifespan may cost much.
        """

        def if_wanted() -> Any:
            self._serves_worker = True
            is_wanted = any(wanted is kind for handler in self._app.handlers for _, wanted in handler.provided)
            return state() if is_wanted else kind()

        self._app.provide(kind, if_wanted, replace=True)

    def _check_worker(self) -> None:
        if self._worker is None and self._app.handlers:
            logger.warning(NOBODY_RUNS)
        if self._worker == "here" and not self._app.handlers:
            raise ConfigurationError('worker is "here", but the application has no handlers; import their modules')


@asynccontextmanager
async def _running(name: str, work: Work) -> AsyncIterator[None]:
    """Keep some work running during the block.  Then ask it to stop and wait for it; after an exception, cancel it."""
    # In no task group, because it would wrap the errors of the block, and a framework may leave it in another task
    stop = anyio.Event()
    task = asyncio.create_task(_keep_running(name, work, stop), name=f"reliamq's {name}")
    try:
        yield
        stop.set()
        await asyncio.wait({task})
    finally:
        with anyio.CancelScope(shield=True):
            await end_tasks({task})


async def _keep_running(name: str, work: Work, stop: anyio.Event) -> None:
    """Start the work again whenever it dies, as `reliamq run` does with a process, until `stop` is set."""
    pause = RetryDelay(first=1.0, ceiling=30.0)
    while not stop.is_set():
        began = time.monotonic()
        try:
            await work(stop)
        except Exception:
            logger.exception("the %s has died; it starts again after a pause, unless the server stops", name)
        if time.monotonic() - began > STEADY_SECONDS:
            pause.reset()
        with anyio.move_on_after(pause.longer()):
            await stop.wait()
