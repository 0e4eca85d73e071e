"""Defines the names of all metrics, labels and span attributes.

Names that begin with `messaging.` or `error.` come from OpenTelemetry's semantic conventions 1.44, which have no
names for backlogs and ages.  To keep the number of series small, no label holds a message's id, key or text.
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
# These two attributes appear only on spans
MESSAGE_ID = "messaging.message.id"
ATTEMPT = "reliamq.attempt"

OTHER = "_OTHER"
"""Labels use this value in place of an unknown message type, because other programs may write any text as the type."""
SECONDS = (0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0)
"""The semantic conventions recommend these histogram buckets."""
LONGER = (*SECONDS, 30.0, 60.0, 300.0, 1800.0, 3600.0)


@dataclass(frozen=True, slots=True)
class Metric:
    """Describes a metric.  unit: `s`, or the counted thing in braces.  buckets: the upper bounds of a histogram."""

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    unit: str
    description: str
    buckets: tuple[float, ...] = ()

    @property
    def in_prometheus(self) -> str:
        """The name that OpenTelemetry's exporters give the metric in Prometheus."""
        unit, total = "_seconds" * (self.unit == "s"), "_total" * (self.kind == "counter")
        return self.name.replace(".", "_") + unit + total


# --- counted by each process ------------------------------------------------------------------------------------------

SENT = Metric("messaging.client.sent.messages", "counter", "{message}", "Messages sent to the broker, by outcome")
SEND_TIME = Metric(
    "messaging.client.operation.duration", "histogram", "s", "Time until the broker has answered a batch", SECONDS
)
CONSUMED = Metric("messaging.client.consumed.messages", "counter", "{message}", "Attempts to handle a message")
DELIVERIES = Metric("reliamq.deliveries", "counter", "{message}", "Attempts, by what became of the message")
FAILURES = Metric("reliamq.failures", "counter", "{attempt}", "Failed attempts, by the class of the error")
PROCESS_TIME = Metric("messaging.process.duration", "histogram", "s", "Time of an attempt, with its commit", LONGER)
EFFECT_DELAY = Metric("reliamq.effect.delay", "histogram", "s", "Time from making a message to its effect", LONGER)
LEASES_LOST = Metric("reliamq.leases.lost", "counter", "{message}", "Acknowledgements that came after their lease")
PAUSED = Metric("reliamq.paused", "counter", "s", "Time for which a group has paused, by command or in an outage")
GROUP_PROGRESS = Metric("reliamq.group.last_progress", "gauge", "s", "Unix time at which a group last finished work")
CLAIMS_LOST = Metric("reliamq.outbox.claims.lost", "counter", "{claim}", "Claims of a relay that outlasted their lease")
RELAY_PROGRESS = Metric("reliamq.outbox.last_progress", "gauge", "s", "Unix time at which a relay last sent a row")
RESTARTS = Metric("reliamq.worker.restarts", "counter", "{process}", "Worker processes that ended by themselves")

# --- read from the broker and the database, so all processes report the same ------------------------------------------

BROKER_UP = Metric("reliamq.broker.up", "gauge", "{broker}", "1 if the broker has told what waits, else 0")
UNFINISHED = Metric("reliamq.group.unfinished", "gauge", "{message}", "Messages that a group has not finished")
GROUP_AGE = Metric("reliamq.group.oldest.age", "gauge", "s", "Age of the oldest of them; 0 if there is none")
RETRYING = Metric("reliamq.group.retrying", "gauge", "{message}", "Messages that wait for a retry")
MEMBERS = Metric("reliamq.group.members", "gauge", "{member}", "Workers in a group")
DEAD_LETTERS = Metric("reliamq.dead_letters", "gauge", "{message}", "Messages that a group gave up")
OUTBOX_UP = Metric("reliamq.outbox.up", "gauge", "{database}", "1 if the database has told what waits, else 0")
WAITING = Metric("reliamq.outbox.waiting", "gauge", "{message}", "Rows of the outbox that are not sent yet")
OUTBOX_AGE = Metric("reliamq.outbox.oldest.age", "gauge", "s", "Age of the oldest of them; 0 if there is none")
PARKED = Metric("reliamq.outbox.parked", "gauge", "{message}", "Rows that the broker rejected at every attempt")

METRICS = {one.name: one for one in list(globals().values()) if isinstance(one, Metric)}
