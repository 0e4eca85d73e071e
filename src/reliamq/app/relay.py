"""Connects the relays of an application to its brokers, its extensions, its health checks and its traces."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from functools import partial

import anyio

from reliamq.app.base import ApplicationBase, databases_of
from reliamq.app.entry_point import EntryPoint, Role
from reliamq.app.registry import Registry
from reliamq.brokers import Brokers, brokers_of, with_external_topics
from reliamq.brokers.composite import members_of
from reliamq.monitoring import Listener, observe_publisher
from reliamq.settings import Settings, masked
from reliamq.spi import Backend, Publisher
from reliamq.stores import OutboxOpener, require_database
from reliamq.telemetry import otel
from reliamq.telemetry.publishing import traced
from reliamq.telemetry.redaction import Redactor

__all__ = ["RelayRunner"]

Publishing = AbstractAsyncContextManager[Publisher]


class RelayRunner(EntryPoint):
    """One call of `reliamq.Reliamq.run_relay`. Its startup steps are listed in `reliamq.app.startup`."""

    def __init__(
        self, app: ApplicationBase, stop: anyio.Event, outer: EntryPoint | None, open_outbox: OutboxOpener
    ) -> None:
        super().__init__(app, Role.STANDALONE_RELAY if outer is None else Role.INNER_RELAY, "the relay", stop, outer)
        self._open_outbox = open_outbox

    async def open(self) -> None:
        """Open the databases, and keep the relay's statements out of traces from then on."""
        from reliamq.durability.relay import RelayCheckpoints  # these load SQLAlchemy
        from reliamq.outbox.rejections import error_privacy

        self.databases = await self.stack.enter_async_context(databases_of(self.app))
        await self.databases.verify_application_engines()

        registry = self.app._registry
        sensitive_topics = {name for name, topic in registry.topics.items() if topic.sensitive}
        self.stack.enter_context(error_privacy(Redactor(registry.redactors), sensitive_topics))
        self.stack.enter_context(otel.quiet())

        self._relays = self.databases.relays(self._open_outbox)
        self._brokers = brokers_of(with_external_topics(self.brokers.backend, self.app.topics.values()))
        own_topics = [name for name, topic in registry.topics.items() if topic.foreign is None]
        self._checkpoints = RelayCheckpoints(self._brokers, self.databases, own_topics, self.app._loss_reporters)

        await self.databases.share_main_engine()
        await self.stack.enter_async_context(self.app._health.running([self._relays.health], self.stop))

    async def start_features(self) -> None:
        for extension in self.features.extensions:
            await self.stack.enter_async_context(extension.relaying(self.databases))

    async def run(self, *, may_stand_by: bool) -> None:
        """Relay messages. With `may_stand_by`, do so only while too few relays of other processes are active."""
        from reliamq.outbox.standby import run_when_elected
        from reliamq.outbox.wakeup import is_turned_off

        # With tenants, one process may list or reach a tenant that another does not
        settings = self.databases.settings
        url = settings.database or ""
        has_notifications = url.startswith("postgres") and not is_turned_off(settings.relay)
        if not may_stand_by or not has_notifications or self.databases.has_tenants:
            await self._relay(self._open_publisher(), self.stop, must_listen=False)
            return

        # Before the election, so that a relay without a broker takes no slot, and a takeover need not connect
        async with self._open_publisher() as publisher:
            relay = partial(self._relay, nullcontext(publisher))
            deployment = _describe_deployment(settings, self.app._registry, self._brokers)
            await run_when_elected(relay, url, settings.tables, deployment, self._relays.health, self.stop)

    async def _relay(self, publishing: Publishing, until: anyio.Event, must_listen: bool) -> None:
        maintenance = self.app._maintenance
        jobs = [job for extension in self.features.extensions for job in extension.relay_jobs(self.databases)]
        jobs += self.jobs
        settings = self.databases.settings

        async with maintenance.connected(self._brokers), maintenance.running(jobs), self._checkpoints.running():
            await self._relays.run(_with_listener(publishing, settings, must_listen or settings.relay.listen), until)

    @asynccontextmanager
    async def _open_publisher(self) -> AsyncIterator[Publisher]:
        async with (
            self._brokers.open_relay_publisher(self._connect_and_trace, self.stop) as publisher,
            self.state.restoring_groups(publisher) as restoring,
            self.features.wrap_relay_publisher(restoring, waits=False) as wrapped,
        ):
            yield wrapped

    @asynccontextmanager
    async def _connect_and_trace(self, backend: Backend) -> AsyncIterator[Publisher]:
        async with self.app._open_publisher(backend) as publisher:
            listener = Listener(published=lambda batch: self._checkpoints.record(batch.messages))
            observed = observe_publisher(publisher, backend.name, [listener])
            yield traced(observed, backend.name, continues=self.databases.settings.traces == "continue")


@asynccontextmanager
async def _with_listener(publishing: Publishing, settings: Settings, is_required: bool) -> AsyncIterator[Publisher]:
    from reliamq.outbox.wakeup import is_turned_off, listening  # it loads SQLAlchemy

    async with AsyncExitStack() as stack:
        if is_required or (settings.database and not is_turned_off(settings.relay)):
            url = require_database(settings, "the outbox")
            await stack.enter_async_context(listening(url, settings.tables, is_required=is_required))

        yield await stack.enter_async_context(publishing)


def _describe_deployment(settings: Settings, registry: Registry, brokers: Brokers) -> str:
    """Return a text that differs between relays that would send different rows, or run different jobs."""
    topics = [
        (name, topic.max_message_bytes, [masked(member.url) for member in members_of(brokers.backend_for(name))])
        for name, topic in sorted(registry.topics.items())
    ]
    sections = (settings.relay, settings.outbox, settings.history, settings.reconcile)
    return repr((topics, sorted(registry.handlers), sections))
