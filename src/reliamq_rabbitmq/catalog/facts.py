"""Stores a topic's limit on `reliamq.spi.Message.size`, its partition count and its groups, as one record in a journal.

Every publisher and worker of the topic may read and write this journal. The count and the names are only hints:
versions up to 0.2 add none, and drop them when they rewrite the record. The name of a deleted group stays, because a
deletion has to work while a resource alarm blocks publishing.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass

from aiormq.exceptions import ChannelNotFoundEntity

from reliamq.parts.pause import wait_for_event
from reliamq_rabbitmq.catalog.names import facts_queue
from reliamq_rabbitmq.catalog.topology import NO_QUEUE
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Received
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import await_reply, temporary_channel
from reliamq_rabbitmq.wire.journal import Journal, expired_marker, open_journal, publish_when_running

__all__ = ["TopicFacts", "lock_topic", "merge_records", "peek_facts", "read_facts", "wait_for_queue", "write_facts"]

PEEK_SECONDS = 1.0
QUEUE_START_SECONDS = 3.0
MAX_DELIVERIES = 15
"""A record is rewritten after this many reads: up to RabbitMQ 4.2, a queue cannot truncate its log past it."""


@dataclass(frozen=True, slots=True)
class TopicFacts:
    """The content of a topic's record.

    Attributes:
        partitions: The number of partitions of a new group, or 0 if each application's setting decides that.
        incomplete: The groups whose declaration has not finished. Versions up to 0.3 drop this field.
    """

    max_message_bytes: int
    groups: frozenset[str] = frozenset()
    partitions: int = 0
    incomplete: frozenset[str] = frozenset()

    def covers(self, groups: Collection[str], partitions: int) -> bool:
        """Return whether declaring these groups and this partition count would change nothing in the record."""
        return (self.groups - self.incomplete).issuperset(groups) and partitions <= self.partitions


async def peek_facts(connection: Connection, settings: RabbitmqSettings, topic: str) -> TopicFacts | None:
    """Read a topic's record without publishing the two markers that `read_facts` needs.

    After an interrupted write, the result may lack that write's additions.

    Returns:
        None if no record arrives quickly, or if it is due to be rewritten with `write_facts`.
    """
    records: list[Received] = []
    has_arrived = asyncio.Event()

    def add(record: Received) -> None:
        records.append(record)
        has_arrived.set()

    async with open_journal(connection, settings, facts_queue(topic), add):
        await wait_for_event(has_arrived, PEEK_SECONDS)

    if any(record.headers.get("x-delivery-count", 0) >= MAX_DELIVERIES for record in records):
        return None
    return merge_records(records)


async def wait_for_queue(connection: Connection, settings: RabbitmqSettings, topic: str) -> None:
    """Wait briefly if another process is still creating the record's queue. The next read reports any failure."""
    async with temporary_channel(connection, settings, confirms=True) as channel:
        await publish_when_running(channel, expired_marker(facts_queue(topic)), QUEUE_START_SECONDS)


async def read_facts(connection: Connection, settings: RabbitmqSettings, topic: str) -> TopicFacts | None:
    """Return a topic's record, or None if the topic does not exist."""
    try:
        async with lock_topic(connection, settings, topic) as (_, records):
            return merge_records(records)
    except ChannelNotFoundEntity as error:
        if NO_QUEUE not in str(error):
            raise
        return None


async def write_facts(
    connection: Connection,
    settings: RabbitmqSettings,
    topic: str,
    limit: int,
    groups: Collection[str],
    partitions: int = 0,
    *,
    complete: Collection[str] = (),
) -> TopicFacts:
    """Add group names, raise the partition count, store `limit` unless there is a size limit, and return the result.

    An added group counts as incomplete until a call names it in `complete`.
    """
    async with lock_topic(connection, settings, topic) as (journal, records):
        old = merge_records(records) or TopicFacts(limit)
        incomplete = old.incomplete.union(set(groups) - old.groups).difference(complete)
        facts = TopicFacts(old.max_message_bytes, old.groups.union(groups), max(old.partitions, partitions), incomplete)
        old_tags = [record.tag for record in records]

        # Also if it is unchanged; see `MAX_DELIVERIES`
        body = json.dumps({**asdict(facts), "groups": sorted(facts.groups), "incomplete": sorted(incomplete)})
        await journal.append(body.encode(), settings.request_timeout_seconds)
        await journal.remove(old_tags)

    return facts


@asynccontextmanager
async def lock_topic(
    connection: Connection, settings: RabbitmqSettings, topic: str
) -> AsyncIterator[tuple[Journal, list[Received]]]:
    """Yield a topic's journal and its records. Being its active consumer is a cluster-wide lock."""
    records: list[Received] = []
    async with open_journal(connection, settings, facts_queue(topic), records.append) as journal:
        await await_reply(journal.read_all(), settings.request_timeout_seconds)
        yield journal, records


def merge_records(records: Sequence[Received]) -> TopicFacts | None:
    """Merge the records, of which an interrupted write leaves several."""
    if not records:
        return None

    stored = [json.loads(record.body) for record in records]
    groups = frozenset(group for fields in stored for group in fields.get("groups", ()))
    partitions = max(fields.get("partitions", 0) for fields in stored)
    incomplete = frozenset(group for fields in stored for group in fields.get("incomplete", ()))
    return TopicFacts(int(stored[0]["max_message_bytes"]), groups, partitions, incomplete)
