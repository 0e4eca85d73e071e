"""Appends batches of messages to streams, and waits until they are durable.

A batch takes one script call per stream, followed by one `WAITAOF` (or `WAIT`) on the same connection. Its messages are
in doubt if too few replicas acknowledge them by the deadline, or if the connection is lost.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Hashable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import lru_cache
from typing import Any

import anyio
from redis.exceptions import ResponseError

from reliamq.parts.chains import Chains, Place, fail, held_back, is_behind, too_large, unroutable
from reliamq.runtime.tasks import background_tasks
from reliamq.spi import (
    NO_FOREIGN,
    BrokerUnavailable,
    Confirmation,
    Durability,
    Foreign,
    InDoubt,
    Message,
    Outcome,
    Rejection,
    RejectionReason,
    redirected,
)
from reliamq_redis.catalog.names import external_config_name, slot_of, stream_of
from reliamq_redis.catalog.topics import TopicCache, TopicConfig
from reliamq_redis.scripts import script
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.connections import Connection, RequestInDoubt, describe_replication
from reliamq_redis.wire.errors import CLIENT_ERRORS, error_text, may_have_moved, reject_refused, reject_unsent
from reliamq_redis.wire.external import encode_external
from reliamq_redis.wire.pool import REPLY_MARGIN_SECONDS, WritePool, open_write_pool
from reliamq_redis.wire.records import fields_of
from reliamq_redis.wire.servers import Address

__all__ = ["RedisPublisher", "open_publisher"]

PUBLISH = script("publish")
PERMISSION_PROBES = ("EVAL return 0", "EVALSHA 0 0", "EXISTS _", "XADD _ NOMKSTREAM * a b")

SKIPPED = 0
"""The script's reply for a message that it skipped because an earlier message of the same key failed."""
NO_GROUP_NEEDED = b" "
"""Tells the script that the stream is external, so its readers may not use a consumer group."""
ROUTES = 2
"""The number of batches in flight: one fills while the other waits for replicas. More would only make them smaller."""
MAX_FIELDS = 7_000
"""The most names plus values in an entry. Lua's `unpack` is limited to 8,000."""

MAX_CACHED_KEY_BYTES = 256
_cached_slot_of = lru_cache(maxsize=10_000)(slot_of)


class _NotSentError(Exception):
    """A message cannot be sent, for the reason in `outcome`."""

    def __init__(self, outcome: Rejection) -> None:
        super().__init__(outcome.detail)
        self.outcome = outcome


class RedisPublisher:
    """The `reliamq.spi.Publisher` of the Redis backend."""

    gathering_rounds = 1

    def __init__(
        self, settings: RedisSettings, pool: WritePool, topics: TopicCache, external: Mapping[str, Foreign] = NO_FOREIGN
    ) -> None:
        self._settings = settings
        self._servers = pool.servers
        self._pool = pool
        self._topics = topics
        self._external = dict(external)
        self._locks: dict[tuple[int, Address], asyncio.Lock] = {}
        self._under_replicated: set[Address] = set()  # primaries whose last write reached too few replicas

    def route(self, message: Message) -> Hashable:
        """Return 0 or 1, depending on the message's key; see `reliamq.spi.Publisher.route`."""
        return self._slot(message) % ROUTES

    def _slot(self, message: Message) -> int:
        if message.key is None:
            return slot_of(message.id.encode(errors="surrogatepass"))
        return _cached_slot_of(message.key) if len(message.key) <= MAX_CACHED_KEY_BYTES else slot_of(message.key)

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        """Store a batch; see `reliamq.spi.Publisher.send`."""
        outcomes: dict[int, Outcome] = {}
        chains = Chains() if chained else None
        split = _SplitBatch()
        if self._external:
            batch = redirected(batch, self._external)

        await self._prefetch_configs(batch, deadline)
        for index, message in enumerate(batch):
            place = None if chains is None else chains.join(message)
            if place is not None and is_behind(place):
                outcomes[index] = held_back(message.id)
                continue

            try:
                slot = self._slot(message)
                part = split.by_slot.get((message.topic, slot))
                if part is None or message.size > part.max_message_bytes:
                    part = await self._part_for(message, slot, split, deadline)
                part.add(index, message, place, _arguments(message, place, self._external.get(message.topic)))
            except _NotSentError as error:
                outcomes[index] = error.outcome
                fail(place)

        sends = [self._send_parts(*target, parts, deadline) for target, parts in split.non_empty().items()]
        results = [await sends[0]] if len(sends) == 1 else await asyncio.gather(*sends)
        for result in results:
            outcomes |= result
        return [outcomes[index] for index in range(len(batch))]

    # --- routing ---------------------------------------------------------------------------------------------------

    def _config_name(self, topic: str) -> str:
        return external_config_name(topic) if topic in self._external else topic

    async def _prefetch_configs(self, batch: Sequence[Message], deadline: float) -> None:
        """Look up a batch's uncached topics in one round trip. `_destination` rejects the messages of a failed one."""
        names = map(self._config_name, {message.topic for message in batch})
        uncached = [name for name in names if name not in self._topics.cached]
        if len(uncached) > 1:
            with anyio.move_on_after(deadline - time.monotonic()):
                await self._topics.load_together(uncached)

    async def _part_for(self, message: Message, slot: int, split: _SplitBatch, deadline: float) -> _StreamBatch:
        """Return the part of the batch that a message belongs to. Raises `_NotSentError`."""
        stream, config = await self._destination(message, slot, split.primaries, deadline)
        by_stream = split.by_target.setdefault((slot % ROUTES, split.primaries[stream]), {})
        if stream not in by_stream:
            by_stream[stream] = _StreamBatch(self._settings, message.topic, stream, config)

        split.by_slot[message.topic, slot] = by_stream[stream]
        return by_stream[stream]

    async def _destination(
        self, message: Message, slot: int, primaries: dict[str, Address], deadline: float
    ) -> tuple[str, TopicConfig]:
        """Return a message's stream and topic configuration, and add the stream's primary to `primaries`.

        Raises:
            _NotSentError: The message is unroutable or too large, or a lookup failed.
        """
        is_external = message.topic in self._external
        config_name = self._config_name(message.topic)
        config = self._topics.cached.get(config_name)
        if config is None or message.size > config.max_message_bytes:  # the limit may have been raised
            try:
                async with asyncio.timeout(max(0.0, deadline - time.monotonic())):
                    config = await self._topics.load_or_restore(config_name)
            except (*CLIENT_ERRORS, BrokerUnavailable, ValueError, KeyError) as error:
                summary = f"topic '{message.topic}' cannot be looked up"
                raise _NotSentError(reject_unsent(self._settings, message.id, summary, error)) from error

        if config is None:
            raise _NotSentError(unroutable(message))
        if message.size > config.max_message_bytes:
            raise _NotSentError(too_large(message, config.max_message_bytes))

        stream = message.topic if is_external else stream_of(message.topic, slot % config.partition_count)
        if stream not in primaries:
            try:
                async with asyncio.timeout(max(0.0, deadline - time.monotonic())):
                    primaries[stream] = await self._servers.primary_for(stream)
            except (*CLIENT_ERRORS, BrokerUnavailable) as error:
                summary = "the primary of its partition cannot be found"
                raise _NotSentError(reject_unsent(self._settings, message.id, summary, error)) from error
        return stream, config

    # --- sending ---------------------------------------------------------------------------------------------------

    async def _send_parts(
        self, route: int, address: Address, parts: Sequence[_StreamBatch], deadline: float
    ) -> Mapping[int, Outcome]:
        """Send the messages of one route to one primary, and return their outcomes by index in the batch."""
        sent = False
        try:
            async with (
                asyncio.timeout(max(0.0, deadline - time.monotonic())),
                # One batch at a time per route and primary
                self._locks.setdefault((route, address), asyncio.Lock()),
                self._pool.lend(address, self._required_replicas(parts)) as connection,
            ):
                sendable = await self._filter_confirmable(connection, address, parts, deadline)
                if time.monotonic() >= deadline:  # a write could only end in doubt, and be stored twice
                    raise TimeoutError

                sent = True
                calls = [((part.stream,), part.arguments) for part in sendable]
                replies = await connection.run(PUBLISH, calls) if calls else []
                for part, reply in zip(sendable, replies, strict=True):
                    part.set_reply(reply)
                not_durable = await self._wait_until_durable(connection, address, parts, deadline)
        except (*CLIENT_ERRORS, BrokerUnavailable, RequestInDoubt) as error:
            self._servers.invalidate()
            if not sent:
                return {
                    index: reject_unsent(self._settings, message.id, "not sent", error)
                    for part in parts
                    for index, (message, _) in part.messages.items()
                }
            results = [part.outcomes(f"sent but not confirmed: {error_text(error)}", error) for part in parts]
        else:
            doubt = f"stored but not confirmed: {not_durable}" if not_durable else ""
            results = [part.outcomes(doubt if part.durability > Durability.DEVELOPMENT else "") for part in parts]
            for part in parts:
                self._invalidate_caches(part)

        return {index: outcome for outcomes in results for index, outcome in outcomes.items()}

    async def _filter_confirmable(
        self, connection: Connection, address: Address, parts: Sequence[_StreamBatch], deadline: float
    ) -> Sequence[_StreamBatch]:
        """Return the parts to send. While the primary is under-replicated, reject those of `replicated` topics."""
        replicated = [part for part in parts if part.durability is Durability.REPLICATED]
        if address not in self._under_replicated or not replicated:
            return parts

        replicas = self._settings.replicas
        remaining = deadline - time.monotonic() - REPLY_MARGIN_SECONDS
        acked = await connection.wait(replicas, max(0.001, min(remaining, self._settings.request_timeout_seconds)))
        if isinstance(acked, Exception) or acked >= replicas:  # the server will reject the write, or has recovered
            self._under_replicated.discard(address)
            return parts

        # This mimics min-replicas-to-write. Otherwise every retry would store another unconfirmed copy.
        for part in replicated:
            detail = describe_replication(acked, replicas)
            part.set_reply(ResponseError(f"NOREPLICAS an earlier write is still unconfirmed: {detail}"))
        return [part for part in parts if part not in replicated]

    async def _wait_until_durable(
        self, connection: Connection, address: Address, parts: Sequence[_StreamBatch], deadline: float
    ) -> str:
        """Wait until enough replicas have acknowledged the stored messages.

        Returns:
            An empty string on success, and otherwise the reason why the messages are in doubt.

        Raises:
            RequestInDoubt: The connection was lost.
        """
        replicas = self._required_replicas([part for part in parts if part.stored])
        if replicas is None:
            return ""

        # The caller resends messages that are in doubt, which duplicates them. So give up before the deadline only if
        # another server has become the primary.
        while True:
            remaining = deadline - time.monotonic() - REPLY_MARGIN_SECONDS
            acked = await connection.wait(replicas, max(0.001, min(remaining, self._settings.request_timeout_seconds)))
            if isinstance(acked, Exception):
                if may_have_moved(acked):  # the server was demoted
                    self._servers.invalidate()
                else:
                    await asyncio.sleep(max(0.0, remaining))
                return error_text(acked)

            if acked >= replicas:
                return ""

            self._servers.invalidate()  # an isolated primary does not know that it was replaced
            if remaining <= self._settings.request_timeout_seconds or await self._is_replaced(address, parts[0].stream):
                self._under_replicated.add(address)
                return describe_replication(acked, replicas)

    def _required_replicas(self, parts: Sequence[_StreamBatch]) -> int | None:
        """Return how many replicas must acknowledge these messages, or None not to wait even for an fsync."""
        return self._settings.waits_for(max((part.durability for part in parts), default=Durability.DEVELOPMENT))

    async def _is_replaced(self, address: Address, stream: str) -> bool:
        """Return whether the stream is known to have a primary other than `address`."""
        try:
            return await self._servers.primary_for(stream) != address
        except BrokerUnavailable:
            return False

    def _invalidate_caches(self, part: _StreamBatch) -> None:
        """Drop the cached topic configuration or topology if the replies show that it is stale."""
        failures = [reply for reply in part.replies if not isinstance(reply, bytes)]
        if None in failures:
            self._topics.cached.pop(part.topic, None)
        if any(isinstance(reply, Exception) and may_have_moved(reply) for reply in failures):
            self._servers.invalidate()


class _SplitBatch:
    """A batch, split into one part per route and stream.

    Attributes:
        primaries: The primary of each stream. It is fixed for the whole batch, so a failover cannot reorder a key.
        by_target: The parts by route and primary, and then by stream.
        by_slot: The same parts by topic and key slot.
    """

    def __init__(self) -> None:
        self.primaries: dict[str, Address] = {}
        self.by_target: dict[tuple[int, Address], dict[str, _StreamBatch]] = {}
        self.by_slot: dict[tuple[str, int], _StreamBatch] = {}

    def non_empty(self) -> dict[tuple[int, Address], list[_StreamBatch]]:
        """Return the parts that have messages, by route and primary."""
        targets = {
            target: [part for part in parts.values() if part.messages] for target, parts in self.by_target.items()
        }
        return {target: parts for target, parts in targets.items() if parts}


class _StreamBatch:
    """The part of a batch that goes to one stream.

    Attributes:
        messages: The messages, by index in the batch.
        arguments: The arguments for `publish.lua`.
        replies: For each message: its entry id, None if it is unroutable, `SKIPPED`, or the server's error.
    """

    def __init__(self, settings: RedisSettings, topic: str, stream: str, config: TopicConfig) -> None:
        self._settings = settings
        self.topic = topic
        self.stream = stream
        self.durability = config.durability
        self.max_message_bytes = config.max_message_bytes

        self.messages: dict[int, tuple[Message, Place | None]] = {}
        self.arguments: list[Any] = []
        self.replies: list[Any] = []

    def add(self, index: int, message: Message, place: Place | None, arguments: Sequence[Any]) -> None:
        self.arguments += arguments
        self.messages[index] = message, place

    def set_reply(self, reply: Any) -> None:
        """Record the script's reply: one item per message, or a single error that applies to all."""
        self.replies = [reply] * len(self.messages) if isinstance(reply, Exception) else reply

    @property
    def stored(self) -> bool:
        """Whether the server has stored any of the messages."""
        return any(isinstance(reply, bytes) for reply in self.replies)

    def outcomes(self, doubt: str, cause: BaseException | None = None) -> Mapping[int, Outcome]:
        """Return the outcomes by index in the batch.

        Args:
            doubt: Why the stored messages are in doubt, or an empty string if they are durable.
            cause: The error behind that doubt, if any.
        """
        replies = self.replies or [b""] * len(self.messages)
        return {
            index: InDoubt(message.id, doubt, cause)
            if doubt and isinstance(reply, bytes)
            else self._outcome(message, place, reply)
            for (index, (message, place)), reply in zip(self.messages.items(), replies, strict=True)
        }

    def _outcome(self, message: Message, place: Place | None, reply: Any) -> Outcome:
        if isinstance(reply, bytes):
            return Confirmation(message.id, reply.decode())
        if reply is None:
            return unroutable(message)

        # If the whole script failed, the first message of each key gets the error and holds back the later ones
        if reply == SKIPPED or is_behind(place):
            return held_back(message.id)

        fail(place)
        return reject_refused(self._settings, message.id, reply)


def rejection_of(message: Message, external: Foreign | None) -> Rejection | None:
    """Return a rejection if the message cannot be encoded as a stream entry."""
    try:
        _arguments(message, None, external)
    except _NotSentError as error:
        return error.outcome
    return None


def _arguments(message: Message, place: Place | None, external: Foreign | None) -> Sequence[Any]:
    """Return a message's arguments for `publish.lua`. Raises `_NotSentError` if it cannot be encoded."""
    try:
        fields = fields_of(message) if external is None else encode_external(message, external)
        if len(fields) > MAX_FIELDS:
            raise ValueError(f"it has {len(fields) // 2} fields, but the limit is {MAX_FIELDS // 2}")
    except ValueError as error:
        detail = f"Redis cannot store it: {error}"
        raise _NotSentError(Rejection(message.id, RejectionReason.INVALID, detail, error)) from error

    group = (message.only_group or "").encode() if external is None else NO_GROUP_NEEDED
    return [group, b"0" if place is None else place.chain.number, len(fields), *fields]


@asynccontextmanager
async def open_publisher(
    settings: RedisSettings, foreign: Mapping[str, Foreign] = NO_FOREIGN
) -> AsyncIterator[RedisPublisher]:
    """Open a publisher. Raises the errors of `open_write_pool`."""
    async with open_write_pool(settings, PERMISSION_PROBES) as pool:
        topics = TopicCache(pool.servers)
        async with background_tasks(topics.refresh_forever(), name="refreshing topic configurations"):
            yield RedisPublisher(settings, pool, topics, foreign)
