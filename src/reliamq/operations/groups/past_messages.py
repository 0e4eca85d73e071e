"""Reads the past messages of a topic: from the broker's log, or from the kept rows of the outbox."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from hashlib import blake2b

from reliamq.brokers.groups import BACKFILL_PREFIX, list_broker_groups
from reliamq.history.storage.sources import Sources
from reliamq.history.tracking.sent_rows import load_sent_messages, read_outbox_state, read_sent_rows
from reliamq.history.tracking.spool import MessageList
from reliamq.operations.groups.inventory import Inventory, delete_group
from reliamq.operations.groups.transfer import drain
from reliamq.outbox.due import was_due_at
from reliamq.runtime.tasks import run_shielded
from reliamq.spi import Backend, ConfigurationError, Delivery, GroupSpec, Message

__all__ = ["PastMessages", "read_log", "read_outboxes", "time_of"]


@dataclass(slots=True)
class PastMessages:
    """The messages of one topic in a range of Unix times. A reader fills in the last three fields.

    Attributes:
        topic: The name of the topic.
        group: The group that is to receive them.
        since: The start of the range.
        until: Its end, which is excluded.
        messages: The messages in order, each with a time before which no group can have handled it.
        source: Where they were read.
        oldest: The time of the oldest message that the source has, even outside the range.
        limits: What the source may lack.
    """

    topic: str
    group: str
    since: float
    until: float
    messages: MessageList
    source: str = ""
    oldest: float = math.inf
    limits: list[str] = field(default_factory=list)

    def describe_coverage(self) -> Sequence[str]:
        """Say which range the source really covers."""
        extent = "has no messages" if self.oldest == math.inf else f"goes back to {_format(self.oldest)}"
        lines = [f"{self.source} {extent}, and has {len(self.messages)} messages in the range", *self.limits]
        return [f"topic '{self.topic}': {line}" for line in lines]


async def read_log(
    inventory: Inventory, backend: Backend, past: PastMessages, on_progress: Callable[[str], None]
) -> None:
    """Read a topic through a temporary group, which is deleted afterwards.

    So are the groups that killed backfills have left, because the broker retains every message for them.
    """
    topic = past.topic
    temporary = BACKFILL_PREFIX + blake2b(past.group.encode(), digest_size=4).hexdigest()
    spec = inventory.spec_of(topic, GroupSpec(temporary))
    count = 0

    async def collect(deliveries: Sequence[Delivery]) -> None:
        nonlocal count
        for message in (delivery.message for delivery in deliveries if delivery.message.only_group is None):
            at = time_of(message)
            past.oldest = min(past.oldest, at)
            if past.since <= at < past.until:
                past.messages.add(message, at)

        count += len(deliveries)
        on_progress(f"topic '{topic}': read {count} messages, of which {len(past.messages)} are in the range")

    await _delete_leftovers(inventory, backend, topic, temporary)
    try:
        async with backend.storage() as storage:
            await storage.declare([spec])
        await drain(backend, topic, temporary, collect)
    finally:
        await run_shielded(delete_group(backend, topic, temporary))

    past.source = "the broker's log"
    complete_from = time.time() - spec.retention.total_seconds()
    if past.since < min(past.oldest, complete_from):
        past.limits.append(
            f"messages from before {_format(min(past.oldest, complete_from))} may have expired (retention=)"
        )


async def _delete_leftovers(inventory: Inventory, backend: Backend, topic: str, own: str) -> None:
    listing = (await list_broker_groups(backend, [topic]))[topic]
    names = {own, *(name for name in listing.names if name.startswith(BACKFILL_PREFIX))}

    for status in await inventory.read_statuses(backend, topic, names):
        if not status.members:
            await delete_group(backend, topic, status.group)
        elif status.group == own:
            raise ConfigurationError(
                f"another backfill of this group is reading topic '{topic}'; wait until it has ended. A killed one "
                "counts until its session has expired"
            )


async def read_outboxes(sources: Sources, past: PastMessages, keep: float, on_progress: Callable[[str], None]) -> None:
    """Read the sent rows of the application's outbox, or of all tenants. `keep` is `outbox.keep` in seconds."""
    for tenant in await sources.tenants():
        source = await sources.own(tenant)
        _, was_replayed, oldest = await read_outbox_state(source)
        past.oldest = min(past.oldest, math.inf if oldest is None else oldest)

        async for page in read_sent_rows(source, past.since, past.until, with_creation_time=False):
            rows = [row for row in page if row.topic == past.topic and row.only_group in (None, past.group)]
            sent_at = {row.position: row.sent_at for row in rows}

            async for batch in load_sent_messages(source, [row.reference for row in rows]):
                for position, message in batch.items():
                    # A replay renews `sent_at`, but not the inbox row that the first delivery has left
                    at = min(sent_at[position], time_of(message)) if was_replayed else sent_at[position]
                    past.messages.add(message, at)
            on_progress(f"topic '{past.topic}': read {len(past.messages)} rows")

    past.source = "the outbox"
    past.limits.append("the outbox has neither direct publishes nor the messages of other services")
    if past.since < (complete_from := time.time() - keep):
        past.limits.append(f"rows sent before {_format(complete_from)} may have expired (outbox.keep)")


def time_of(message: Message) -> float:
    """Return when a message was created, or was due if the outbox has delayed it."""
    return max(message.time.timestamp(), was_due_at(message.headers))


def _format(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="seconds")
