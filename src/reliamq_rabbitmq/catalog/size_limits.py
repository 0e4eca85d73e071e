"""Looks up and caches each topic's limit on `reliamq.spi.Message.size`."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Mapping
from weakref import WeakValueDictionary

from reliamq.spi import BrokerUnavailable, ConfigurationError, Foreign, NotPermitted, Rejection, RejectionReason
from reliamq_rabbitmq.catalog.declarations import Declarations
from reliamq_rabbitmq.catalog.facts import read_facts
from reliamq_rabbitmq.catalog.names import check_names
from reliamq_rabbitmq.catalog.topology import exchange_exists, require_metadata_store, unless_refused
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import CLIENT_ERRORS, permission_error

__all__ = ["SizeLimitCache"]

MAX_LOOKUPS = 4
"""If all topics were looked up at once on a slow broker, no lookup would finish by the deadline."""


class SizeLimitCache:
    """Caches the message size limit of each topic for one publisher."""

    def __init__(
        self, settings: RabbitmqSettings, external: Mapping[str, Foreign], declarations: Declarations | None = None
    ) -> None:
        self._settings = settings
        self._external = external
        self._declarations = declarations
        self._limits = {} if declarations is None else dict(declarations.size_limits)
        self._lookup_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._lookup_slots = asyncio.Semaphore(MAX_LOOKUPS)

    def forget(self) -> None:
        self._limits.clear()

    async def limit(self, connection: Connection, topic: str, deadline: float) -> int | Rejection | None:
        """Look up a topic's message size limit by a deadline on the monotonic clock.

        Returns:
            The limit in bytes, None if the topic does not exist, or a Rejection without a message id if the lookup
            failed.
        """
        if self.is_cached(topic):
            return self._limits[topic]

        try:
            check_names(topic, is_external=topic in self._external)
            async with asyncio.timeout(max(0.0, deadline - time.monotonic())):
                return await self._look_up_once(connection, topic)
        except NotPermitted as error:
            return Rejection("", RejectionReason.REFUSED, f"topic '{topic}' cannot be declared again: {error}", error)
        except ConfigurationError, UnicodeEncodeError:  # a topic with an invalid name cannot exist
            return None
        except (*CLIENT_ERRORS, BrokerUnavailable, ValueError, KeyError) as error:
            cause = permission_error(self._settings, str(error)) or error
            reason = RejectionReason.REFUSED if isinstance(cause, NotPermitted) else RejectionReason.UNAVAILABLE
            return Rejection("", reason, f"topic '{topic}' cannot be looked up: {cause!r}", cause)

    def is_cached(self, topic: str) -> bool:
        return topic in self._limits and not self._is_lost(topic)  # a limit never changes while its topic exists

    async def _look_up_once(self, connection: Connection, topic: str) -> int | None:
        """Look up and cache a topic's size limit, unless a concurrent lookup does so first."""
        # The broker serves one reader of the limit at a time. Without this lock, each of the publisher's channels
        # would wait there for the same value, and the last ones could time out.
        lock = self._lookup_locks.setdefault(topic, asyncio.Lock())
        async with asyncio.timeout(self._settings.request_timeout_seconds):
            await lock.acquire()

        try:
            if self.is_cached(topic):
                return self._limits[topic]

            async with self._lookup_slots:
                limit = await self._look_up_or_restore(connection, topic)
            # A missing topic is looked up again each time, because publishing to a missing exchange closes the channel
            if limit is not None:
                self._limits[topic] = limit
            return limit
        finally:
            lock.release()

    def _is_lost(self, topic: str) -> bool:
        # Until all groups are bound again, the broker would confirm messages that only some of them get
        return self._declarations is not None and self._declarations.is_lost(topic) and topic not in self._external

    async def _look_up_or_restore(self, connection: Connection, topic: str) -> int | None:
        """Return a topic's size limit. If this process declared the topic and it is gone, declare it again first."""
        limit = None if self._is_lost(topic) else await self._look_up(connection, topic)
        if limit is not None:
            return limit

        await require_metadata_store(connection, self._settings)
        declarations = self._declarations
        if declarations is None or not declarations.has_topic(topic) or topic in self._external:
            return None

        await declarations.restore(topic, "the topic")
        return await self._look_up(connection, topic)

    async def _look_up(self, connection: Connection, topic: str) -> int | None:
        external = self._external.get(topic)
        has_exchange = external is None or external.queue is None  # the broker returns a message for a missing queue
        if has_exchange and await unless_refused(exchange_exists(connection, self._settings, topic)) is False:
            return None

        if external is not None:  # it has no stored limit
            return sys.maxsize

        facts = await read_facts(connection, self._settings, topic)
        if facts is not None and self._declarations is not None:
            self._declarations.note_partitions(topic, facts.partitions)
        return None if facts is None else facts.max_message_bytes
