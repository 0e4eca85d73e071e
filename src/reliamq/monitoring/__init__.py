"""Health checks, consumer lag, the outbox backlog, and the assessment of what is wrong with an application."""

from reliamq.brokers import open_group_reader as open_group_reader
from reliamq.monitoring.checks import Check as Check, CheckContext as CheckContext
from reliamq.monitoring.gauges import (
    DatabaseGauges as DatabaseGauges,
    Gauge as Gauge,
    outbox_delay_factor as outbox_delay_factor,
    poll_gauges as poll_gauges,
    poll_source as poll_source,
)
from reliamq.monitoring.health import HealthMonitor as HealthMonitor
from reliamq.monitoring.listeners import (
    Listener as Listener,
    PublishedBatch as PublishedBatch,
    attempt_callback as attempt_callback,
    metrics_listener as metrics_listener,
    observe_dead_letters as observe_dead_letters,
    observe_publisher as observe_publisher,
    observe_subscription as observe_subscription,
)
from reliamq.monitoring.migration import MigrationStatus as MigrationStatus
from reliamq.monitoring.reachability import DatabaseMonitor as DatabaseMonitor
from reliamq.monitoring.status import (
    SagaStatus as SagaStatus,
    Status as Status,
    open_status_reader as open_status_reader,
    read_outbox_statuses as read_outbox_statuses,
    total_status as total_status,
)
