"""`reliamq relay`: relays messages from the outbox to the broker, and logs the throughput."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import anyio

from reliamq.app import Internals, Reliamq
from reliamq.cli.application import load_shared_app, log_to_stderr
from reliamq.cli.arguments import HealthFile, HealthPort, LogFormatOption, LogLevelOption, MetricsPort, Target, UiPort
from reliamq.cli.garbage_collection import begin_startup
from reliamq.cli.output.errors import describe_transient_error
from reliamq.cli.output.terminal import fail
from reliamq.cli.processes.monitoring import start_monitoring
from reliamq.cli.processes.worker_pool import supervise, worker_command
from reliamq.cli.runner import report_periodically, run_async, serve
from reliamq.runtime.tasks import background_tasks
from reliamq.settings import masked
from reliamq.spi import OutboxClaims, OutboxRow, Rejection
from reliamq.stores.relay_store import WithoutCleaning
from reliamq.telemetry.health import Health

__all__ = ["relay", "relay_health", "run_relay"]

logger = logging.getLogger("reliamq.relay")


def relay(
    target: Target,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
    metrics: MetricsPort = None,
    health: HealthPort = None,
    health_file: HealthFile = None,
    ui: UiPort = None,
) -> None:
    """Relay messages from the outbox to the broker, until SIGTERM or Ctrl-C. Several relays can run concurrently.

    If the broker or the database is unreachable, the relay retries with exponential backoff.

    With --ui, the relay and the dashboard run in separate processes, which are supervised as by 'reliamq run'.
    """

    def load_app() -> Reliamq:
        app = load_shared_app(target, is_server=True)
        Internals(app).set_relay_only()
        log_to_stderr(target, log_level, log_format)
        if app.settings.brokers and not app.topics:
            fail(f"there are several brokers, but {target} declares no topics to route the rows by; include its topics")
        return app

    if ui is not None:
        command = worker_command(target, log_level, log_format, collect_metrics=metrics is not None)
        supervise(
            target, load_app, command, 0, relay=True, ui=ui, metrics=metrics, health=health, health_file=health_file
        )

    begin_startup()
    app = load_app()
    is_monitored = start_monitoring(partial(relay_health, app), metrics, health, health_file)

    async def serve_and_monitor() -> None:
        # The broker and the outbox are monitored even while the relay cannot start
        async with background_tasks(app.watch()) if is_monitored else nullcontext():
            await serve(app, partial(run_relay, app), describe_transient_error)

    run_async(serve_and_monitor, uvloop=app.settings.uvloop)


def relay_health(app: Reliamq) -> Health:
    """Return the health of a process that runs only the relay."""
    health = app.health()
    return health if health.started else replace(health, not_ready=("the relay is not running", *health.not_ready))


async def run_relay(app: Reliamq, stop: anyio.Event) -> None:
    """Run the relay of an open application until `stop` is set, and log its progress."""
    if app.tenants is not None:
        logger.info("relaying from the outboxes of all tenants to %s", masked(app.backend.url))
        await app.run_relay(stop)
        return

    async with app.outbox_store() as store:
        counted = _CountingStore(store)
        logger.info("relaying from %s to %s", masked(app.settings.database or ""), masked(app.backend.url))
        try:
            async with background_tasks(report_periodically(counted.report)):
                await app.run_relay(stop, store=counted)
        finally:
            counted.report()


class _CountingStore(WithoutCleaning):
    """Wraps the relay's outbox store, and counts the confirmed and rejected messages."""

    def __init__(self, store: OutboxClaims) -> None:
        super().__init__(store)
        self._confirmed = 0
        self._rejected = 0

    def report(self) -> None:
        """Log how many messages were confirmed and rejected since the last report, if there were any."""
        if self._confirmed or self._rejected:
            logger.info("%d sent and confirmed, %d rejected", self._confirmed, self._rejected)
        self._confirmed = 0
        self._rejected = 0

    async def settle(
        self, relay: str, *, confirmed: Sequence[OutboxRow], rejected: Sequence[tuple[OutboxRow, Rejection]]
    ) -> None:
        """Record the outcomes as `reliamq.spi.OutboxClaims.settle` specifies, and then count the rows."""
        await super().settle(relay, confirmed=confirmed, rejected=rejected)
        self._confirmed += len(confirmed)
        self._rejected += len(rejected)
