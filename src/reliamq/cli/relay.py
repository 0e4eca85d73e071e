"""`reliamq relay`: sends the messages of the outbox, and logs how many."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import anyio

from reliamq.app import Reliamq
from reliamq.cli.application import load_shared_app, log_to_stderr
from reliamq.cli.arguments import HealthFile, HealthPort, LogFormatOption, LogLevelOption, MetricsPort, Target
from reliamq.cli.failures import what_passes
from reliamq.cli.monitoring import start_monitoring
from reliamq.cli.serving import keep_reporting, run_async, serve
from reliamq.cli.terminal import refuse
from reliamq.runtime.tasks import background_tasks
from reliamq.settings import masked
from reliamq.spi import OutboxClaims, OutboxRow, Rejection
from reliamq.telemetry.health import Health

__all__ = ["relay"]

logger = logging.getLogger("reliamq.relay")


def relay(
    target: Target,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
    metrics: MetricsPort = None,
    health: HealthPort = None,
    health_file: HealthFile = None,
) -> None:
    """Send the messages of the configured outbox, until SIGTERM or Ctrl-C.  Several relays can run at the same time.

    If the broker or the database cannot be reached, the relay tries again after a pause.  The pauses grow.
    """
    app = load_shared_app(target)
    log_to_stderr(target, log_level, log_format)
    if app.settings.brokers and not app.topics:
        refuse(f"there are several brokers, and {target} has no topics that say which row goes to which; include them")
    is_monitored = start_monitoring(partial(_health, app), metrics, health, health_file)

    async def serve_and_watch() -> None:
        # Broker and outbox are watched also while the relay cannot start
        async with background_tasks(app.watch()) if is_monitored else nullcontext():
            await serve(app, partial(_relay, app), what_passes)

    run_async(serve_and_watch, uvloop=app.settings.uvloop)


def _health(app: Reliamq) -> Health:
    health = app.health()
    return health if health.started else replace(health, not_ready=("the relay does not run", *health.not_ready))


async def _relay(app: Reliamq, stop: anyio.Event) -> None:
    if app.tenants is not None:
        logger.info("relaying from the outboxes of all tenants to %s", masked(app.backend.url))
        await app.run_relay(stop)
        return
    async with app.outbox_store() as store:
        counted = _Counted(store)
        logger.info("relaying from %s to %s", masked(app.settings.database or ""), masked(app.backend.url))
        try:
            async with background_tasks(keep_reporting(counted.report)):
                await app.run_relay(stop, store=counted)
        finally:
            counted.report()


class _Counted:
    """Passes on the calls of a relay to its outbox, and counts the messages that were confirmed and rejected."""

    def __init__(self, store: OutboxClaims) -> None:
        self._store, self.claim, self.clean = store, store.claim, store.clean
        self._confirmed = self._rejected = 0

    def report(self) -> None:
        """Log how many messages were confirmed and rejected since the last report, if there were any."""
        if self._confirmed or self._rejected:
            logger.info("%d sent and confirmed, %d rejected", self._confirmed, self._rejected)
        self._confirmed = self._rejected = 0

    async def settle(
        self, relay: str, *, confirmed: Sequence[OutboxRow], rejected: Sequence[tuple[OutboxRow, Rejection]]
    ) -> None:
        """Store what the broker answered, as `reliamq.spi.OutboxClaims.settle` says, and then count the rows."""
        await self._store.settle(relay, confirmed=confirmed, rejected=rejected)
        self._confirmed += len(confirmed)
        self._rejected += len(rejected)
