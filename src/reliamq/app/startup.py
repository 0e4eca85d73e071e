"""The startup sequence, which every entry point of an application runs.

To add a check, write a function that raises, and add a line to one of the lists.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

from reliamq.app.entry_point import EntryPoint, Role, StartupStopped
from reliamq.app.relay import RelayRunner
from reliamq.app.worker import Worker
from reliamq.deployment.state.admission import suspending_retired_groups
from reliamq.outages import may_be_transient
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.retrying import retry
from reliamq.runtime.sharing import keeping_alive
from reliamq.runtime.tasks import finish_unless_stopped
from reliamq.runtime.waits import Reason
from reliamq.telemetry import otel

__all__ = ["STEPS", "Step", "run_steps"]

logger = logging.getLogger("reliamq.app")


@dataclass(frozen=True, slots=True)
class Step[E: EntryPoint]:
    """One step of the startup.

    Attributes:
        name: Its name in the output of readiness.
        roles: The entry points that run it.
        run: Does the work. If it returns a context manager, that stays entered until the entry point ends.
        is_traced: Whether tracing stays on. The application's own code needs that, and so do its engines, because
            SQLAlchemy's instrumentation skips an engine that is created while tracing is off.
    """

    name: str
    roles: Role
    run: Callable[[E], Awaitable[object] | AbstractAsyncContextManager[object] | None]
    is_traced: bool = False


COMMON_STEPS: Sequence[Step[EntryPoint]] = (
    # Before any connection
    Step("handlers", Role.APPLICATION, EntryPoint.check_handlers),
    Step("settings", Role.PROCESS, EntryPoint.check_settings),
    Step("lifespan", Role.APPLICATION, EntryPoint.open_lifespan, is_traced=True),
    Step("telemetry", Role.PROCESS, EntryPoint.start_telemetry),  # the lifespan may have configured logging
    Step("serializers", Role.APPLICATION, EntryPoint.open_serializers, is_traced=True),
    Step("transactions", Role.APPLICATION, EntryPoint.open_transactions, is_traced=True),
    Step("connections", Role.PROCESS, EntryPoint.share_connections),
    # Before anything is declared. An application checks each mark in the step that first uses its server
    Step("environment", Role.STANDALONE, lambda e: e.features.environment.verifier.check_stores()),
    Step("environment", Role.CHANGE, lambda e: e.features.environment.verifier.check_change()),
    Step("schedule-topics", Role.PROCESS | Role.DECLARATION, EntryPoint.choose_schedule_topics),
    Step("schedule-topics", Role.QUERY, lambda e: e.features.schedule_owners.load()),
    # The broker's errors come before any table is created
    Step("brokers", Role.PROCESS, EntryPoint.audit_brokers),
    Step("tables", Role.APPLICATION, lambda e: e.shared_databases.prepare(e.app.create_tables)),
    Step("locks", Role.APPLICATION, EntryPoint.open_locks),
    Step("keys", Role.PROCESS, lambda e: e.features.declarations.registering_keys()),
    Step("publisher", Role.APPLICATION, EntryPoint.open_publisher),
    # A first deployment state is derived from the group records, so it precedes those of this version
    Step("deployment-state", Role.PROCESS, lambda e: e.state.recording()),
    Step("group-records", Role.PROCESS, EntryPoint.record_groups),
    Step("distinct-brokers", Role.PROCESS, lambda e: e.features.migration.require_distinct_brokers()),
    Step("saga-tables", Role.APPLICATION, EntryPoint.check_saga_tables),
    Step("packet-limit", Role.PROCESS, EntryPoint.check_packet_limit),
    # A web application opens while its broker is down
    Step("brokers", Role.INNER, EntryPoint.wait_for_broker),
)

RELAY_STEPS: Sequence[Step[RelayRunner]] = (
    Step("relay", Role.RELAY, RelayRunner.open, is_traced=True),
    Step("new-marks", Role.RELAY, lambda r: r.features.environment.stopping_at_new_mark(r.jobs)),
    Step("other-relays", Role.RELAY, lambda r: r.features.relays.guarding(r.databases, r.jobs)),
    Step("other-databases", Role.RELAY, lambda r: r.detecting_other_databases(())),
    Step("features", Role.RELAY, RelayRunner.start_features),
    Step("registration", Role.RELAY, lambda r: r.features.registry.registered(None)),
    Step("routes", Role.RELAY, lambda r: r.features.migration.following_routes(r.health.waits, None)),
)

# A worker's refusals come before it adds a scheduled run, or is recorded or registered
WORKER_STEPS: Sequence[Step[Worker]] = (
    Step("consumers", Role.WORKER, Worker.select_handlers),
    Step("saga-tables", Role.STANDALONE_WORKER, Worker.check_tables_of_own_sagas),
    Step("providers", Role.WORKER, Worker.open_providers, is_traced=True),
    Step("consumer-schemas", Role.WORKER, Worker.open_topics, is_traced=True),
    Step("databases", Role.WORKER, Worker.open_databases),
    Step("new-marks", Role.WORKER, lambda w: w.features.environment.stopping_at_new_mark(w.jobs)),
    Step("renamed-sagas", Role.WORKER, lambda w: w.state.refuse_renamed_sagas(w.databases)),
    Step("new-inbox", Role.WORKER, lambda w: w.state.refuse_new_inbox()),
    Step("schedule-owners", Role.WORKER, lambda w: w.features.schedule_owners.holding_unconfirmed(w.context)),
    Step("features", Role.WORKER, Worker.start_features),
    Step("worker-record", Role.WORKER, lambda w: w.state.record_worker(w.context.groups)),
    Step("other-databases", Role.WORKER, lambda w: w.detecting_other_databases(w.context.groups)),
    # The first registration must be complete
    Step("handled-types", Role.WORKER, lambda w: w.features.declarations.registering_handlers(w.context, w.stop)),
    Step("registration", Role.WORKER, lambda w: w.features.registry.registered(w.context)),
    Step("retired-groups", Role.WORKER, lambda w: suspending_retired_groups(w.features.registry, w.context)),
    Step("routes", Role.WORKER, lambda w: w.features.migration.following_routes(w.health.waits, w.context)),
    Step("jobs", Role.WORKER, Worker.start_jobs),
    # The inbox has a task group, which would wrap the refusal of a later check in an exception group
    Step("inbox", Role.WORKER, Worker.open_guards, is_traced=True),
    Step("dead-letters", Role.WORKER, Worker.open_dead_letters),
    Step("checkpoints", Role.WORKER, Worker.monitoring_checkpoints),
)

STEPS: Sequence[Step[Any]] = (
    Step("open-files", Role.WORKER, Worker.check_open_files),  # it needs no server, so it does not wait for one
    *COMMON_STEPS,
    *RELAY_STEPS,
    *WORKER_STEPS,
)


async def run_steps(entry: EntryPoint) -> bool:
    """Run the steps of a role, and raise the first error. The caller closes `entry.stack` in any case.

    Returns:
        False if a worker or a relay was stopped while it waited for a server.
    """
    waits = entry.health.waits
    if entry.role in Role.APPLICATION | Role.WORKER | Role.RELAY:
        entry.app._health.add_startup(entry.health)
        entry.stack.callback(entry.app._health.remove_startup, entry.health)

    async with keeping_alive(), entry.temporary:
        for step in (step for step in STEPS if entry.role in step.roles):
            waits.add(Reason.STARTUP_STEP, step.name)
            try:
                # A standalone worker or relay waits for a server where an application would fail to open
                waits_out_outages = entry.role in Role.STANDALONE and not step.roles & Role.INNER
                await (_retry_step if waits_out_outages else _run_step)(step, entry)
            except StartupStopped:
                return False
            except Exception:
                waits.replace(Reason.STARTUP_FAILED, step.name)
                raise

    waits.remove(Reason.STARTUP_STEP)
    if entry.role is Role.APPLICATION:  # it is not ready before it runs a worker or a relay
        entry.app._health.remove_startup(entry.health)
    return True


async def _run_step(step: Step[Any], entry: EntryPoint) -> None:
    with nullcontext() if step.is_traced else otel.quiet():
        result = step.run(entry)
        if isinstance(result, AbstractAsyncContextManager):
            await entry.stack.enter_async_context(result)
        elif result is not None:
            await result


async def _retry_step(step: Step[Any], entry: EntryPoint) -> None:
    """Repeat a step while a server is unavailable. `stop` interrupts it, because a silent server makes it slow."""

    def report(error: Exception) -> None:
        logger.warning("waiting for a server, trying again: %s", summarize_error(error))

    attempts = retry(partial(_run_step, step, entry), when=may_be_transient, on_retry=report)
    if not await finish_unless_stopped(entry.stop, attempts):
        raise StartupStopped
