"""Stores how large a topic's messages may be (`reliamq.spi.Message.size`), as one message in a queue."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from aiormq.connection import Connection
from aiormq.exceptions import ChannelNotFoundEntity

from reliamq.spi import BrokerUnavailable, ConfigurationError, Foreign, NotPermitted, Rejection, RejectionReason
from reliamq_rabbitmq.catalog.declarations import Declarations
from reliamq_rabbitmq.catalog.names import check_names, facts_queue
from reliamq_rabbitmq.catalog.topology import NO_QUEUE, exchange_exists
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import ConnectionLost, Fate, Received
from reliamq_rabbitmq.wire.connection import FAILURES, answered, lacking_right
from reliamq_rabbitmq.wire.frames import header_table
from reliamq_rabbitmq.wire.journal import Journal, open_journal

__all__ = ["KnownTopics", "alone_with_facts", "read_limit", "write_limit"]


class KnownTopics:
    """Remembers for one publisher how large the messages of each topic may be."""

    def __init__(
        self, settings: RabbitmqSettings, foreign: Mapping[str, Foreign], declarations: Declarations | None = None
    ) -> None:
        self._settings, self._foreign = settings, foreign
        self._declarations = declarations
        self._limits: dict[str, int] = {}

    def forget(self) -> None:
        self._limits.clear()

    async def limit(self, connection: Connection, topic: str, deadline: float) -> int | Rejection | None:
        """Return how many bytes a message of a topic may have, or None if there is no such topic.

        Returns a Rejection without a message id if the number cannot be read.  deadline: monotonic seconds.
        """
        if topic in self._limits and not self._is_lost(topic):  # it never changes while the topic exists
            return self._limits[topic]
        try:
            check_names(topic, is_foreign=topic in self._foreign)
            async with asyncio.timeout(max(0.0, deadline - time.monotonic())):
                limit = await self._look_up_or_restore(connection, topic)
        except NotPermitted as error:
            return Rejection("", RejectionReason.REFUSED, f"topic '{topic}' cannot be declared again: {error}", error)
        except (ConfigurationError, UnicodeEncodeError):  # then nobody could declare it
            return None
        except (*FAILURES, BrokerUnavailable, ValueError, KeyError) as error:
            cause = lacking_right(self._settings, str(error)) or error
            reason = RejectionReason.REFUSED if isinstance(cause, NotPermitted) else RejectionReason.UNAVAILABLE
            return Rejection("", reason, f"topic '{topic}' cannot be looked up: {cause!r}", cause)
        if limit is not None:  # else the next message asks again, as one to a missing exchange would close the channel
            self._limits[topic] = limit
        return limit

    def _is_lost(self, topic: str) -> bool:
        # Until all groups are bound again, the broker would confirm messages that only some of them get
        return self._declarations is not None and self._declarations.is_lost(topic) and topic not in self._foreign

    async def _look_up_or_restore(self, connection: Connection, topic: str) -> int | None:
        """Return a topic's size limit.  If this process declared the topic and it is gone, declare it again first."""
        limit = None if self._is_lost(topic) else await self._look_up(connection, topic)
        declarations = self._declarations
        if limit is not None or declarations is None or not declarations.has_topic(topic) or topic in self._foreign:
            return limit

        await declarations.restore(topic, "the topic")
        return await self._look_up(connection, topic)

    async def _look_up(self, connection: Connection, topic: str) -> int | None:
        foreign = self._foreign.get(topic)
        has_exchange = foreign is None or foreign.queue is None  # the broker returns a message for a missing queue
        if has_exchange and not await exchange_exists(connection, self._settings, topic):
            return None
        # Another program's topic stores no limit
        return await read_limit(connection, self._settings, topic) if foreign is None else sys.maxsize


async def read_limit(connection: Connection, settings: RabbitmqSettings, topic: str) -> int | None:
    """Return how many bytes a message of a topic may have, or None if there is no such topic."""
    try:
        async with alone_with_facts(connection, settings, topic) as (_, found):
            return _limit_in(found)
    except ChannelNotFoundEntity as error:
        if NO_QUEUE not in str(error):
            raise
        return None


async def write_limit(connection: Connection, settings: RabbitmqSettings, topic: str, limit: int) -> int:
    """Store `limit`, the most bytes of a message, for a declared topic that has none.  Return the topic's limit."""
    async with alone_with_facts(connection, settings, topic) as (journal, found):
        limit, before = _limit_in(found) or limit, [record.tag for record in found]
        # Always written anew: up to RabbitMQ 4.2 the broker frees no disk space that was used since the oldest record
        record = header_table(()), json.dumps({"max_message_bytes": limit}).encode()
        (fate,) = await journal.write([record], deadline=time.monotonic() + settings.request_timeout_seconds)
        if fate is not Fate.CONFIRMED:
            raise ConnectionLost(f"{facts_queue(topic)}: {fate.value}")
        await journal.remove(before)
    return limit


@asynccontextmanager
async def alone_with_facts(
    connection: Connection, settings: RabbitmqSettings, topic: str
) -> AsyncIterator[tuple[Journal, list[Received]]]:
    """Yield the queue that stores how large a topic's messages may be, and its records.  Nobody else changes them."""
    found: list[Received] = []
    async with open_journal(connection, settings, facts_queue(topic), found.append) as journal:
        await answered(journal.read_all(), settings.request_timeout_seconds)
        yield journal, found


def _limit_in(found: list[Received]) -> int | None:
    return int(json.loads(found[0].body)["max_message_bytes"]) if found else None
