"""The status request that is sent to a group's consumers, and the report with which each replies.

AMQP reports only how many messages are ready. Only the consumers know the number and age of unacknowledged messages.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from reliamq.parts.window import Entry
from reliamq_rabbitmq.consuming.window import QueueEntry

__all__ = ["REPLY_TO", "ConsumerReport", "ShareReport", "status_request"]

REPLY_TO = "answer-to"


def status_request(queue: str) -> bytes:
    """Return the request that makes every consumer of a group send its `ConsumerReport` to a queue."""
    # Consumers of version 0.1 read this as an unknown consumer leaving, and ignore it
    return json.dumps({"since": 0, "id": queue, "left": True, REPLY_TO: queue}).encode()


class ShareReport(NamedTuple):
    """Describes the unacknowledged messages that a consumer holds from one share.

    Attributes:
        share: The share's number.
        messages: The number of messages.
        retrying: How many of them are waiting for a retry.
        oldest: The Unix time at which the oldest was created, or None if none has a usable time.
    """

    share: int
    messages: int
    retrying: int
    oldest: float | None

    @classmethod
    def of(cls, share: int, entries: Iterable[Entry[QueueEntry]]) -> ShareReport:
        """Summarize the entries in a share's window."""
        held = list(entries)
        now = time.monotonic()
        retrying = sum(entry.due > now for entry in held)

        # An external publisher may have written a time without a time zone, from which no age can be computed
        times = [entry.content.message.time for entry in held if entry.content.message.time.tzinfo]
        return cls(share, len(held), retrying, min(times).timestamp() if times else None)


class ConsumerReport(NamedTuple):
    """One consumer's reply to a status request. It is encoded as a JSON array, so the order of fields is fixed.

    Attributes:
        exchange: The exchange on which the request arrived.
        name: The consumer's display name.
        members: The number of consumers that it knows, including itself.
        shares: A report on each share that it owns.
        uses_delay_queues: Whether it has used the delay queues.
    """

    exchange: str
    name: str
    members: int
    shares: Sequence[ShareReport]
    uses_delay_queues: bool

    def encode(self) -> bytes:
        return json.dumps(self).encode()

    @classmethod
    def decode(cls, body: bytes) -> ConsumerReport:
        """Decode a report, ignoring fields that later versions append. Raises ValueError or TypeError if malformed."""
        exchange, name, members, rows, uses_delay_queues, *_ = json.loads(body)
        return cls(
            exchange, name, members, [ShareReport(*row[: len(ShareReport._fields)]) for row in rows], uses_delay_queues
        )
