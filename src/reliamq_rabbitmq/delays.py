"""Holds non-blocking retries with a delay of over 30 seconds in a chain of delay queues.

Each delay queue has twice the message TTL of the next one, to which it dead-letters expired messages. A message's
routing key is its delay in seconds, in binary: each digit says whether it waits in the corresponding queue or skips it.
All messages in a queue therefore have the same TTL, and a due message is never stuck behind one that is not due.

The queues use at-least-once dead-lettering, so the broker removes a message only after the next queue has confirmed it.
Every accepted message returns to its group's queue with its attempt counts, and no earlier than requested. If that
queue has been deleted, the message goes to the dead-letter queue.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta

from reliamq.parts.attempts import Attempts
from reliamq.spi import DeadLetterRecord, Message
from reliamq_rabbitmq.catalog.dead_letters import encode_dead_letter_headers
from reliamq_rabbitmq.catalog.names import (
    DEAD_LETTER_FALLBACK_HEADER,
    DELAY_QUEUE_COUNT,
    DESTINATION_HEADER,
    YES,
    delay_queue,
    return_address,
)
from reliamq_rabbitmq.catalog.topology import count_deletions, open_topology
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.attempts import encode_attempt_headers
from reliamq_rabbitmq.wire.channel import Channel, PublishResult
from reliamq_rabbitmq.wire.frames import Outgoing, media_type

__all__ = ["MAX_DELAY", "DelayQueues", "DelayedRetry"]

MAX_DELAY = timedelta(seconds=(1 << DELAY_QUEUE_COUNT) - 1)
"""97 days. A message with a longer delay waits out the remainder in its own queue."""
PUBLISH_TIMEOUT_SECONDS = 10.0
QUEUE_DELETED_REASON = "its group or queue was deleted while it waited for a delayed retry"


@dataclass(frozen=True, slots=True)
class DelayedRetry:
    """A message to move to the delay queues.

    Attributes:
        queue: The queue to which the message returns after the delay.
    """

    message: Message
    group: str
    queue: str
    attempts: Attempts
    delay: timedelta


class DelayQueues:
    """Publishes one consumer's delayed retries to the delay queues.

    Args:
        writer: The channel to publish on.
        settings: The cluster.
        topic: The topic to which the retries return.
        group: The consumer's group. It cannot be deleted while the consumer is in it.

    Attributes:
        is_declared: Whether this consumer has declared the delay queues, which it does on first use.
    """

    def __init__(self, writer: Channel, settings: RabbitmqSettings, topic: str, group: str) -> None:
        self._writer = writer
        self._settings = settings
        self._topic = topic
        self._group = group
        self._deletions = 0
        self.is_declared = False

    async def postpone(self, retries: Sequence[DelayedRetry]) -> Sequence[bool]:
        """Publish copies to the delay queues, and return for each whether the broker confirmed it.

        If the call is cancelled, some copies may be stored and return later.
        """
        if await self._writer.is_blocked():  # unconfirmed copies would still be stored after the alarm clears
            return [False] * len(retries)

        if not self.is_declared:
            self._deletions = await count_deletions(self._writer.owner, self._settings, self._topic, self._group)
            async with open_topology(self._writer.owner, self._settings) as topology:
                await topology.declare_delay_queues()
            self.is_declared = True

        max_header_bytes = self._writer.max_header_bytes
        outgoing = [_encode(retry, return_address(retry.queue, self._deletions), max_header_bytes) for retry in retries]
        fitting = [message for message in outgoing if len(message.headers) <= max_header_bytes]
        results = iter(await self._writer.publish(fitting, deadline=time.monotonic() + PUBLISH_TIMEOUT_SECONDS))
        return [
            len(message.headers) <= max_header_bytes and next(results) is PublishResult.CONFIRMED
            for message in outgoing
        ]


def _encode(retry: DelayedRetry, address: str, max_header_bytes: int) -> Outgoing:
    seconds = int(min(retry.delay, MAX_DELAY).total_seconds())  # the fraction of a second is spent in its own queue
    now = time.time()
    attempts = encode_attempt_headers(replace(retry.attempts, due=now + retry.delay.total_seconds()), at=now + seconds)

    # The copy carries dead-letter headers, in case its queue no longer exists when it returns
    dead = DeadLetterRecord(
        message=retry.message,
        group=retry.group,
        handler="",
        reason=QUEUE_DELETED_REASON,
        traceback="",
        attempts=retry.attempts.failures + retry.attempts.crashes,
        died_at=datetime.fromtimestamp(now + seconds, UTC),
        position=retry.queue,
    )
    headers = encode_dead_letter_headers(
        dead,
        max_header_bytes,
        [(DEAD_LETTER_FALLBACK_HEADER, YES), (DESTINATION_HEADER, address), *attempts.items()],
    )

    routing_key = ".".join(f"{seconds:0{DELAY_QUEUE_COUNT}b}")
    content_type = media_type(retry.message.content_type)
    return Outgoing(delay_queue(DELAY_QUEUE_COUNT - 1), routing_key, content_type, headers, retry.message.body)
