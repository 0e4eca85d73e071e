"""The names of all metrics, labels and span attributes.

Names that begin with `messaging.` or `error.` come from OpenTelemetry's semantic conventions 1.44, which define none
for backlogs and ages. To keep cardinality low, no label contains a message's id, key or text.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

SYSTEM = "messaging.system"
OPERATION = "messaging.operation.name"
OPERATION_TYPE = "messaging.operation.type"
TOPIC = "messaging.destination.name"
GROUP = "messaging.consumer.group.name"
ERROR = "error.type"
TYPE = "reliamq.message.type"
OUTCOME = "reliamq.outcome"
TENANT = "reliamq.tenant"
SAGA = "reliamq.saga"
SEVERITY = "reliamq.severity"
# These two attributes appear only on spans
MESSAGE_ID = "messaging.message.id"
ATTEMPT = "reliamq.attempt"

OTHER = "_OTHER"
"""The label value for an unknown message type. External producers can send any type, so it is not used as a label."""
BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0)
"""The histogram buckets that the semantic conventions recommend, in seconds."""
LONG_BUCKETS = (*BUCKETS, 30.0, 60.0, 300.0, 1800.0, 3600.0)


@dataclass(frozen=True, slots=True)
class Metric:
    """The definition of a metric.

    Attributes:
        unit: `s` for seconds, or the counted item in braces.
        buckets: The upper bounds of a histogram's buckets.
    """

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    unit: str
    description: str
    buckets: tuple[float, ...] = ()

    @property
    def in_prometheus(self) -> str:
        """The name that OpenTelemetry's exporters give the metric in Prometheus."""
        unit = "_seconds" if self.unit == "s" else ""
        total = "_total" if self.kind == "counter" else ""
        return self.name.replace(".", "_") + unit + total


# --- recorded by each process -----------------------------------------------------------------------------------------

SENT = Metric("messaging.client.sent.messages", "counter", "{message}", "Messages sent to the broker, by outcome")
SEND_TIME = Metric("messaging.client.operation.duration", "histogram", "s", "Duration of publishing a batch", BUCKETS)
CONSUMED = Metric("messaging.client.consumed.messages", "counter", "{message}", "Attempts to handle a message")
DELIVERIES = Metric("reliamq.deliveries", "counter", "{message}", "Delivery attempts, by outcome")
FAILURES = Metric("reliamq.failures", "counter", "{attempt}", "Failed attempts, by error class")
PROCESS_TIME = Metric(
    "messaging.process.duration", "histogram", "s", "Duration of an attempt, including its commit", LONG_BUCKETS
)
EFFECT_DELAY = Metric(
    "reliamq.effect.delay", "histogram", "s", "Latency from the creation of a message to its effect", LONG_BUCKETS
)
LEASES_LOST = Metric("reliamq.leases.lost", "counter", "{message}", "Acknowledgements sent after the lease expired")
PAUSED = Metric("reliamq.paused", "counter", "s", "Time a group was paused by an operator or a circuit breaker")
SLOT_WAIT = Metric("reliamq.slot.wait", "counter", "s", "Time that attempts waited for a connection or a thread")
GROUP_PROGRESS = Metric("reliamq.group.last_progress", "gauge", "s", "Unix time at which a group last made progress")
CLAIMS_LOST = Metric("reliamq.outbox.claims.lost", "counter", "{claim}", "Relay claims that outlasted their lease")
RELAY_PROGRESS = Metric("reliamq.outbox.last_progress", "gauge", "s", "Unix time at which a relay last sent a row")
RESTARTS = Metric("reliamq.worker.restarts", "counter", "{process}", "Supervised processes that exited unexpectedly")

# --- polled from the broker and the database, so all processes report the same values ---------------------------------

BROKER_UP = Metric("reliamq.broker.up", "gauge", "{broker}", "1 if the last poll of consumer lag succeeded, else 0")
UNFINISHED = Metric("reliamq.group.unfinished", "gauge", "{message}", "Consumer lag: messages a group has not finished")
GROUP_AGE = Metric("reliamq.group.oldest.age", "gauge", "s", "Age of a group's oldest pending message; 0 if none")
RETRYING = Metric("reliamq.group.retrying", "gauge", "{message}", "Messages waiting for a retry")
MEMBERS = Metric("reliamq.group.members", "gauge", "{member}", "Consumers in a group")
DEAD_LETTERS = Metric("reliamq.dead_letters", "gauge", "{message}", "Messages in a group's dead-letter queue")
OUTBOX_UP = Metric("reliamq.outbox.up", "gauge", "{database}", "1 if the last poll of the outbox succeeded, else 0")
WAITING = Metric("reliamq.outbox.waiting", "gauge", "{message}", "Outbox rows that are not sent yet")
OUTBOX_AGE = Metric("reliamq.outbox.oldest.age", "gauge", "s", "Age of the oldest unsent outbox row; 0 if none")
PARKED = Metric("reliamq.outbox.parked", "gauge", "{message}", "Outbox rows that the broker rejected on every attempt")
MISSING = Metric("reliamq.reconcile.missing", "gauge", "{message}", "Sent messages that a group has lost")
UNKNOWN = Metric("reliamq.reconcile.unknown", "gauge", "{message}", "Sent messages whose state in a group is unknown")
DIVERGED = Metric(
    "reliamq.reconcile.diverged", "gauge", "{message}", "Unknown messages that differ, but were discarded as duplicates"
)
VERIFIED_UNTIL = Metric(
    "reliamq.reconcile.verified_until", "gauge", "s", "Unix time before which no message is missing, pending or unknown"
)
LAST_CHECK = Metric("reliamq.reconcile.last_check", "gauge", "s", "Unix time of the last reconciliation; 0 if unknown")
FINDINGS = Metric("reliamq.findings", "gauge", "{finding}", "Findings of the status, by severity")
OPEN_SAGAS = Metric("reliamq.saga.open", "gauge", "{instance}", "Instances of a saga that have not completed")
SAGA_AGE = Metric("reliamq.saga.oldest.age", "gauge", "s", "Age of a saga's oldest open instance; 0 if none")

METRICS = {value.name: value for value in list(globals().values()) if isinstance(value, Metric)}
