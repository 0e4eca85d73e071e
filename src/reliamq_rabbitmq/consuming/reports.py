"""The status request that is sent to a group's consumers, and the report with which each replies.

AMQP reports only how many messages are ready. Only the consumers know the number and age of unacknowledged messages.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from reliamq.parts.window import Entry
from reliamq_rabbitmq.consuming.window import QueueEntry

__all__ = ["REPLY_TO", "WITH_IDS", "ConsumerReport", "PartitionReport", "status_request"]

REPLY_TO = "answer-to"
WITH_IDS = "with-ids"
MAX_REPORTED_IDS = 1_000
"""For each partition, so that a report stays below the broker's message size limit."""


def status_request(queue: str, *, with_ids: bool = False) -> bytes:
    """Return the request that makes every consumer of a group send its `ConsumerReport` to a queue."""
    # Consumers of version 0.1 read this as an unknown consumer leaving, and ignore it
    return json.dumps({"since": 0, "id": queue, "left": True, REPLY_TO: queue, WITH_IDS: with_ids}).encode()


class PartitionReport(NamedTuple):
    """Describes the unacknowledged messages that a consumer holds from one partition.

    Attributes:
        partition: The partition's number.
        messages: The number of messages.
        retrying: How many of them are waiting for a retry.
        oldest: The Unix time at which the oldest was created, or None if none has a usable time.
        failures_by_id: The failed attempts of each message. None if that was not requested, if there are too many
            messages, or if the consumer is of an earlier version.
        deferred_ids: Those of these messages that wait for a non-blocking retry that is too short for the delay queues.
    """

    partition: int
    messages: int
    retrying: int
    oldest: float | None
    failures_by_id: Mapping[str, int] | None = None
    deferred_ids: Sequence[str] = ()

    @classmethod
    def of(cls, partition: int, entries: Iterable[Entry[QueueEntry]], *, with_ids: bool = False) -> PartitionReport:
        """Summarize the entries in a partition's window."""
        held = list(entries)
        now = time.monotonic()
        retrying = sum(entry.due > now for entry in held)

        # An external publisher may have written a time without a time zone, from which no age can be computed
        times = [entry.content.message.time for entry in held if entry.content.message.time.tzinfo]
        oldest = min(times).timestamp() if times else None

        if not with_ids or len(held) > MAX_REPORTED_IDS:
            return cls(partition, len(held), retrying, oldest)

        failures_by_id = {entry.content.message.id: entry.failures for entry in held}
        awaited = {entry.content.message.id for entry in held if entry.key is not None or entry.due <= now}
        return cls(partition, len(held), retrying, oldest, failures_by_id, sorted(failures_by_id.keys() - awaited))


class ConsumerReport(NamedTuple):
    """One consumer's reply to a status request. It is encoded as a JSON array, so the order of fields is fixed.

    Attributes:
        exchange: The exchange on which the request arrived.
        name: The consumer's display name.
        members: The number of consumers that it knows, including itself.
        partitions: A report on each partition that it owns.
        uses_delay_queues: Whether it has used the delay queues.
    """

    exchange: str
    name: str
    members: int
    partitions: Sequence[PartitionReport]
    uses_delay_queues: bool

    def encode(self) -> bytes:
        return json.dumps(self).encode()

    @classmethod
    def decode(cls, body: bytes) -> ConsumerReport:
        """Decode a report, ignoring fields that later versions append. Raises ValueError or TypeError if malformed."""
        exchange, name, members, rows, uses_delay_queues, *_ = json.loads(body)
        return cls(
            exchange,
            name,
            members,
            [PartitionReport(*row[: len(PartitionReport._fields)]) for row in rows],
            uses_delay_queues,
        )
