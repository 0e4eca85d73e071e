"""The steps of the startup, in order. To add a check, write a function that raises, and add a line to `STEPS`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass

from reliamq.app.startup.context import Startup
from reliamq.app.startup.roles import Role
from reliamq.deployment.state.admission import suspending_retired_groups

__all__ = ["STEPS", "Step"]


@dataclass(frozen=True, slots=True)
class Step:
    """One step of the startup.

    Attributes:
        name: Its name in the output of readiness, and on the troubleshooting page.
        roles: The entry points that run it.
        run: Does the work. If it returns a context manager, that stays entered until the entry point ends.
        is_traced: Whether tracing stays on. The application's own code needs that, and so do its engines, because
            SQLAlchemy's instrumentation skips an engine that is created while tracing is off.
    """

    name: str
    roles: Role
    run: Callable[[Startup], Awaitable[object] | AbstractAsyncContextManager[object] | None]
    is_traced: bool = False


STEPS = (
    # Before any connection
    Step("handlers", Role.APPLICATION, Startup.check_handlers),
    Step("settings", Role.PROCESS, Startup.check_settings),
    Step("lifespan", Role.APPLICATION, Startup.open_lifespan, is_traced=True),
    Step("telemetry", Role.PROCESS, Startup.start_telemetry),  # the lifespan may have configured logging
    Step("serializers", Role.APPLICATION, Startup.open_serializers, is_traced=True),
    Step("transactions", Role.APPLICATION, Startup.open_transactions, is_traced=True),
    Step("connections", Role.PROCESS, Startup.share_connections),
    # Before anything is declared. An application checks each mark in the step that first uses its server
    Step("environment", Role.STANDALONE, lambda s: s.features.environment.guard.check_stores()),
    Step("environment", Role.CHANGE, lambda s: s.features.environment.guard.check_change()),
    Step("schedule-topics", Role.PROCESS | Role.DECLARATION, Startup.choose_schedule_topics),
    Step("schedule-topics", Role.QUERY, lambda s: s.features.schedule_owners.load()),
    # The broker's errors come before any table is created
    Step("brokers", Role.PROCESS, Startup.audit_brokers),
    Step("tables", Role.APPLICATION, lambda s: s.databases.prepare(s.app.create_tables)),
    Step("locks", Role.APPLICATION, Startup.open_locks),
    Step("keys", Role.PROCESS, lambda s: s.features.declarations.registering_keys()),
    Step("publisher", Role.APPLICATION, Startup.open_publisher),
    # A first deployment state is derived from the group records, so it precedes those of this version
    Step("deployment-state", Role.PROCESS, lambda s: s.state.recording()),
    Step("group-records", Role.PROCESS, Startup.record_groups),
    Step("distinct-brokers", Role.PROCESS, lambda s: s.features.migration.require_distinct_brokers()),
    Step("saga-tables", Role.APPLICATION | Role.STANDALONE_WORKER, Startup.check_saga_tables),
    Step("packet-limit", Role.PROCESS, Startup.check_packet_limit),
    # A web application opens while its broker is down
    Step("brokers", Role.INNER, Startup.wait_for_broker),
    # The relay
    Step("relay", Role.RELAY, Startup.open_relay, is_traced=True),
    Step("new-marks", Role.RELAY, lambda s: s.features.environment.stopping_at_new_mark(s.relay.databases)),
    Step("features", Role.RELAY, lambda s: s.relay.start_features()),
    Step("registration", Role.RELAY, lambda s: s.features.registry.registered(None)),
    Step("routes", Role.RELAY, lambda s: s.features.migration.following_routes(s.health.waits, None)),
    # The worker. Its refusals come before it adds a scheduled run, or is recorded or registered
    Step("consumers", Role.WORKER, Startup.create_worker),
    Step("providers", Role.WORKER, lambda s: s.worker.open_providers(), is_traced=True),
    Step("consumer-schemas", Role.WORKER, lambda s: s.worker.open_topics(), is_traced=True),
    Step("databases", Role.WORKER, lambda s: s.worker.open_databases()),
    Step("new-marks", Role.WORKER, lambda s: s.features.environment.stopping_at_new_mark(s.worker.databases)),
    Step("renamed-sagas", Role.WORKER, lambda s: s.state.refuse_renamed_sagas(s.worker.databases)),
    Step("new-inbox", Role.WORKER, lambda s: s.state.refuse_new_inbox()),
    Step("schedule-owners", Role.WORKER, lambda s: s.features.schedule_owners.holding_unconfirmed(s.worker.context)),
    Step("features", Role.WORKER, lambda s: s.worker.start_features()),
    Step("worker-record", Role.WORKER, lambda s: s.state.recording_worker(s.worker.context)),
    # The first registration must be complete
    Step("handled-types", Role.WORKER, lambda s: s.features.declarations.registering_handlers(s.worker.context)),
    Step("registration", Role.WORKER, lambda s: s.features.registry.registered(s.worker.context)),
    Step("retired-groups", Role.WORKER, lambda s: suspending_retired_groups(s.features.registry, s.worker.context)),
    Step("routes", Role.WORKER, lambda s: s.features.migration.following_routes(s.health.waits, s.worker.context)),
    Step("jobs", Role.WORKER, lambda s: s.worker.start_jobs()),
    # The inbox has a task group, which would wrap the refusal of a later check in an exception group
    Step("inbox", Role.WORKER, lambda s: s.worker.open_guards(), is_traced=True),
    Step("dead-letters", Role.WORKER, lambda s: s.worker.open_dead_letters()),
    Step("checkpoints", Role.WORKER, lambda s: s.worker.monitoring_checkpoints()),
)
