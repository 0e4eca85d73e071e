"""The hooks through which an application calls its features."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import TYPE_CHECKING

from reliamq.brokers import TopicPublisher
from reliamq.extensions.contexts import WorkerContext
from reliamq.handlers.parameters import Parameter
from reliamq.maintenance import Job
from reliamq.monitoring import Check, CheckContext, DatabaseGauges, Listener, Status
from reliamq.settings import Settings, TableSettings
from reliamq.spi import Backend, Finding, Publisher
from reliamq.stores import Databases

if TYPE_CHECKING:
    from sqlalchemy import Table
    from sqlalchemy.ext.asyncio import AsyncEngine

__all__ = ["Extension"]


class Extension:
    """A feature that plugs into an application. Every hook is optional, and extensions are called in no fixed order.

    A check that must pass before a process works is a step in `reliamq.app.startup`.
    """

    # --- declarations ----------------------------------------------------------------------------------------------

    def tables(self, settings: TableSettings) -> Sequence[Table]:
        """Return the tables to create next to each outbox, with the prefix and the schema in `settings`.

        They are created in this order, at startup and for each new tenant. A table is optional if its `info` has
        `reliamq.stores.optional_tables.OPTIONAL_FOR`. This hook is not called for an application without a database.
        """
        return ()

    def parameters(self) -> Mapping[type, Parameter]:
        """Return the types that handlers can take as parameters. See `reliamq.handlers.parameters`."""
        return {}

    def internal_topics(self) -> Collection[str]:
        """Return the names of the feature's own topics, which AsyncAPI and the dashboard's list of topics omit."""
        return ()

    # --- lifecycle -------------------------------------------------------------------------------------------------

    def check_settings(self, settings: Settings) -> None:
        """Raise ConfigurationError if the feature cannot work. Each startup calls this before it connects."""

    def open_publisher(self, backend: Backend) -> AbstractAsyncContextManager[Publisher] | None:
        """Open the publisher of one broker in place of `backend.publisher`, or return None.

        Direct publishing and each relay call this once for each broker, and again after `BrokerUnavailable`.
        """
        return None

    def wrap_publisher(self, publisher: TopicPublisher) -> AbstractAsyncContextManager[TopicPublisher]:
        """Open the publisher through which the application publishes directly. Its topics are open."""
        return nullcontext(publisher)

    def wrap_relay_publisher(self, publisher: Publisher, *, waits: bool) -> AbstractAsyncContextManager[Publisher]:
        """Open the publisher through which a relay sends. The application may be closed.

        Args:
            publisher: The publisher to wrap.
            waits: Whether `send` must wait for slow work, instead of leaving the message to a later batch. The relay of
                the test harness does not retry.
        """
        return nullcontext(publisher)

    def relaying(self, databases: Databases) -> AbstractAsyncContextManager[object]:
        """Return a context manager that stays entered while a relay runs on `databases`."""
        return nullcontext()

    def running(self, worker: WorkerContext) -> AbstractAsyncContextManager[object]:
        """Return a context manager that stays entered while a worker runs.

        It is entered before the worker subscribes, and exited after the consumers have stopped. An error while entering
        it stops the worker.
        """
        return nullcontext()

    def worker_jobs(self, worker: WorkerContext) -> Iterable[Job]:
        """Return the periodic jobs of a worker. They run inside `running`."""
        return ()

    def relay_jobs(self, databases: Databases) -> Iterable[Job]:
        """Return the periodic jobs of a relay. They run inside `relaying`."""
        return ()

    # --- monitoring ------------------------------------------------------------------------------------------------

    def listener(self) -> Listener | None:
        """Return the callbacks for events, if any. This is called whenever a publisher, a relay or a worker starts."""
        return None

    def checks(self, context: CheckContext) -> Iterable[Check]:
        """Return the read-only checks whose findings the status, the audit, the gauges and the dashboard report."""
        return ()

    async def status(self, status: Status, databases: Databases) -> Status:
        """Return a copy of `status` with the feature's fields. An error reaches the caller of `Reliamq.status`."""
        return status

    def watching(self) -> AbstractAsyncContextManager[object]:
        """Return a context manager that stays entered while gauges are polled. The application may be closed."""
        return nullcontext()

    def gauges(self, settings: Settings) -> Sequence[DatabaseGauges]:
        """Return the gauges to poll from each database while metrics are being collected."""
        return ()

    async def audit(self, settings: Settings) -> Sequence[Finding]:
        """Check the feature's own servers for `reliamq audit`, without changing anything."""
        return ()

    async def audit_database(self, engine: AsyncEngine) -> Sequence[Finding]:
        """Check what the feature needs from one of the application's databases, for `reliamq audit`."""
        return ()
