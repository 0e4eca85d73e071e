"""Publishes messages with publisher confirms, and reports an outcome for each by the deadline.

Messages with the same key use the same channel, so that they are stored in the order in which they are sent.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Hashable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import lru_cache

from reliamq.parts.chains import send_in_waves, too_large, unroutable
from reliamq.runtime.tasks import gather_all, gather_results
from reliamq.spi import (
    NO_FOREIGN,
    BrokerUnavailable,
    Confirmation,
    Foreign,
    InDoubt,
    Message,
    Outcome,
    Rejection,
    RejectionReason,
    return_topic,
)
from reliamq_rabbitmq.catalog.declarations import Declarations
from reliamq_rabbitmq.catalog.external import describe_source
from reliamq_rabbitmq.catalog.names import group_exchange, routing_key
from reliamq_rabbitmq.catalog.size_limits import SizeLimitCache
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel, PublishResult
from reliamq_rabbitmq.wire.channel_pool import ChannelPool, open_channel_pool
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import CLIENT_ERRORS, permission_error, temporary_channel
from reliamq_rabbitmq.wire.external import encode_external
from reliamq_rabbitmq.wire.frames import Outgoing, media_type
from reliamq_rabbitmq.wire.records import encode_headers

__all__ = ["RabbitmqPublisher", "open_publisher"]

MAX_CACHED_KEY_BYTES = 256
"""The size limit for keys whose routing key is cached."""
cached_routing_key = lru_cache(maxsize=10_000)(routing_key)
CHANNEL_PREFIX_LENGTH = len("0.0.0")
CHANNELS = {".".join(f"{number:03b}"): number for number in range(8)}
"""The channel index for each routing key prefix. There are several channels because a quorum queue accepts only 32
messages at a time from each, and writes those together.
"""
RESERVED_HEADER_BYTES = 32 * 1024
"""Header space that is reserved for dead-letter metadata. With small frames, a quarter of the space is reserved."""
NOT_FOUND = 404
REJECTION_BY_REPLY_CODE = {
    403: RejectionReason.REFUSED,
    NOT_FOUND: RejectionReason.UNROUTABLE,
    406: RejectionReason.TOO_LARGE,
}
"""What a channel's close code means if only one message was ever published on it: no permission, no such exchange, or
larger than `max_message_size` (AMQP 0-9-1, section 1.5; RabbitMQ's documentation, "Channels").
"""


class RabbitmqPublisher:
    """Publishes messages to one cluster; see `reliamq.spi.Publisher`."""

    gathering_rounds = 1

    def __init__(
        self,
        settings: RabbitmqSettings,
        pool: ChannelPool,
        external: Mapping[str, Foreign],
        declarations: Declarations | None,
    ) -> None:
        self._settings = settings
        self._pool = pool
        self._external = external
        self._size_limits = SizeLimitCache(settings, external, declarations)

    def route(self, message: Message) -> Hashable:
        """Return the topic and the channel of a message; see `reliamq.spi.Publisher.route`."""
        return message.topic, _channel_of(message)

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        """Publish a batch; see `reliamq.spi.Publisher.send`."""
        if chained:  # confirms arrive in any order, so each message waits for that of its key's previous message
            return await send_in_waves(lambda wave: self.send(wave, deadline=deadline), batch, deadline)

        parts: dict[int, dict[int, Message]] = {}
        for index, message in enumerate(batch):
            parts.setdefault(_channel_of(message), {})[index] = message

        sending = [self._send_part(number, messages, deadline) for number, messages in parts.items()]
        results = await gather_results(sending)
        failures = [result for result in results if isinstance(result, BaseException)]
        if failures and len(failures) == len(results):
            raise failures[0]

        outcomes: dict[int, Outcome] = {}
        for messages, result in zip(parts.values(), results, strict=True):
            if isinstance(result, BrokerUnavailable):
                for index, message in messages.items():
                    outcomes[index] = Rejection(message.id, RejectionReason.UNAVAILABLE, str(result), result)
            elif isinstance(result, BaseException):
                raise result
            else:
                outcomes.update(result)
        return [outcomes[index] for index in range(len(batch))]

    async def _send_part(self, number: int, messages: Mapping[int, Message], deadline: float) -> Mapping[int, Outcome]:
        """Publish messages on channel `number`. Messages and outcomes are keyed by index in the batch."""
        channel = await self._pool.get(deadline, number)
        outcomes, results = await self._send_by_topic(channel, messages, deadline)
        if PublishResult.REFUSED in results.values():
            self._pool.renew(number, channel)

        # The broker does not say which message made it close the channel. Resending each on its own channel finds out.
        if channel.close_code in REJECTION_BY_REPLY_CODE:
            affected = {
                index: message
                for index, message in messages.items()
                if isinstance(outcomes[index], InDoubt) or results.get(index) is PublishResult.UNSENT
            }
            outcomes |= await self._send_individually(channel.owner, affected, deadline)
        return outcomes

    async def _send_by_topic(
        self, channel: Channel, messages: Mapping[int, Message], deadline: float
    ) -> tuple[dict[int, Outcome], Mapping[int, PublishResult]]:
        """Like `_send`, but each uncached topic is sent separately, so that its lookup delays no cached topic."""
        topics = {message.topic for message in messages.values()}
        unknown = {topic for topic in topics if not self._size_limits.is_cached(topic)}
        if not unknown:
            return await self._send(channel, messages, deadline)

        parts: dict[str | None, dict[int, Message]] = {}
        for index, message in messages.items():
            parts.setdefault(message.topic if message.topic in unknown else None, {})[index] = message

        sent = await gather_all(self._send(channel, part, deadline) for part in parts.values())
        outcomes = {index: outcome for part, _ in sent for index, outcome in part.items()}
        return outcomes, {index: result for _, part in sent for index, result in part.items()}

    async def _send_individually(
        self, connection: Connection, messages: Mapping[int, Message], deadline: float
    ) -> Mapping[int, Outcome]:
        """Resend each message on its own channel, and return the outcomes that replace the earlier ones."""
        outcomes: dict[int, Outcome] = {}
        with suppress(BrokerUnavailable, *CLIENT_ERRORS):  # the remaining messages keep their outcomes
            for index, message in messages.items():
                async with (
                    asyncio.timeout(max(0.0, deadline - time.monotonic())),
                    temporary_channel(connection, self._settings, confirms=True) as channel,
                ):
                    outcomes[index] = InDoubt(message.id, "sent again, but not confirmed")
                    resent, _ = await self._send(channel, {index: message}, deadline, alone=True)
                    outcome = resent[index]
                    outcomes[index] = outcome
                    if isinstance(outcome, Rejection) and not outcome.reason.judges_message:
                        del outcomes[index]  # it was not resent, but the first attempt may have been stored
        return outcomes

    async def _send(
        self, channel: Channel, messages: Mapping[int, Message], deadline: float, *, alone: bool = False
    ) -> tuple[dict[int, Outcome], Mapping[int, PublishResult]]:
        """Publish messages once.

        Args:
            channel: The channel to publish on.
            messages: The messages, by index in the batch.
            deadline: When to stop waiting, in seconds on the monotonic clock.
            alone: Whether this is the only message that is ever published on the channel.

        Returns:
            The outcomes, and the channel's results for the messages that could be encoded, both by index in the batch.
        """
        topics = dict.fromkeys(message.topic for message in messages.values())
        limits = {topic: await self._size_limits.limit(channel.owner, topic, deadline) for topic in topics}

        outcomes: dict[int, Outcome] = {}
        outgoing: list[tuple[int, Outgoing]] = []
        for index, message in messages.items():
            encoded = _check_and_encode(
                message, limits[message.topic], channel.max_header_bytes, self._external.get(message.topic)
            )
            if isinstance(encoded, Rejection):
                outcomes[index] = encoded
            else:
                outgoing.append((index, encoded))

        # Sorting groups the messages by queue. A quorum queue writes and replicates consecutive messages together,
        # which cuts the broker's work by a third. The sort is stable and each key has one routing key, so key order is
        # preserved. That does not hold on an external topic, where a key may have several routing keys.
        if not any(topic in self._external for topic in topics):
            outgoing.sort(key=lambda item: item[1].routing_key)

        published = await channel.publish([encoded for _, encoded in outgoing], deadline=deadline)
        if channel.close_code == NOT_FOUND:  # an exchange was deleted
            self._size_limits.forget()

        results = {index: result for (index, _), result in zip(outgoing, published, strict=True)}
        for index, result in results.items():
            outcomes[index] = self._outcome(messages[index], result, channel, alone=alone)
        return outcomes, results

    def _outcome(self, message: Message, result: PublishResult, channel: Channel, *, alone: bool) -> Outcome:
        """Convert a channel's result into an outcome of the SPI."""
        if result is PublishResult.CONFIRMED:
            return Confirmation(message.id)
        if result is PublishResult.RETURNED or (alone and channel.close_code == NOT_FOUND):
            return _unroutable(message, self._external.get(message.topic))
        if result is PublishResult.UNSENT:
            return Rejection(message.id, RejectionReason.UNAVAILABLE, "not sent: the broker did not accept it in time")
        if result is PublishResult.REFUSED:
            why = "the broker could not store it in every queue (basic.nack); it may be in some"
            return InDoubt(message.id, why)

        reason = REJECTION_BY_REPLY_CODE.get(channel.close_code or 0)
        if alone and reason is not None:
            cause = permission_error(self._settings, str(channel.lost))
            return Rejection(message.id, reason, f"the broker rejected it: {channel.lost}", cause)
        return InDoubt(message.id, f"sent but not confirmed: {channel.lost or 'no publisher confirm in time'}")


def _channel_of(message: Message) -> int:
    """Return the index of the channel for a message, which is the same for all messages of a key."""
    try:
        return CHANNELS[_routing_key(message)[:CHANNEL_PREFIX_LENGTH]]
    except UnicodeEncodeError:  # the message will be rejected
        return 0


def _routing_key(message: Message) -> str:
    key = message.key
    if key is None:
        return routing_key(message.id.encode())
    return cached_routing_key(key) if len(key) <= MAX_CACHED_KEY_BYTES else routing_key(key)


def _check_and_encode(
    message: Message, limit: int | Rejection | None, max_header_bytes: int, external: Foreign | None
) -> Outgoing | Rejection:
    """Check a message against its topic's size limit, and encode or reject it.

    Args:
        message: The message.
        limit: The topic's size limit in bytes, None if the topic does not exist, or a Rejection if the lookup failed.
        max_header_bytes: The maximum size of the encoded headers.
        external: The topic's format, if it is external.
    """
    if limit is None:
        return _unroutable(message, external)
    if isinstance(limit, Rejection):
        return replace(limit, message_id=message.id)
    if message.size > limit:
        return too_large(message, limit)
    return encode_or_reject(message, max_header_bytes, external)


def encode_or_reject(message: Message, max_header_bytes: int, external: Foreign | None) -> Outgoing | Rejection:
    """Encode a message, or reject it if AMQP cannot represent it with `max_header_bytes` bytes of headers."""
    try:
        outgoing = _encode(message, external)
        available = max_header_bytes - min(RESERVED_HEADER_BYTES, max_header_bytes // 4)
        if len(outgoing.headers) > available:
            raise ValueError(f"its headers have {len(outgoing.headers)} bytes, and the limit is {available}")
        return outgoing
    except ValueError as error:
        return Rejection(message.id, RejectionReason.INVALID, f"cannot encode it for AMQP: {error}", error)


def _encode(message: Message, external: Foreign | None) -> Outgoing:
    exchange = message.topic
    if message.only_group is not None:  # a replay, which external consumers must not receive
        exchange = group_exchange(exchange if external is None else return_topic(exchange), message.only_group)
    elif external is not None:
        return encode_external(message, external)
    headers = encode_headers(message)
    return Outgoing(exchange, _routing_key(message), media_type(message.content_type), headers, message.body)


def _unroutable(message: Message, external: Foreign | None) -> Rejection:
    if external is None or message.only_group is not None:
        return unroutable(message)
    detail = f"{describe_source(message.topic, external)} does not exist"
    if external.queue is None:
        detail += ", or no queue is bound to it with this routing key (the message's key, or its header 'routing-key')"
    return Rejection(message.id, RejectionReason.UNROUTABLE, detail)


@asynccontextmanager
async def open_publisher(
    settings: RabbitmqSettings, *, foreign: Mapping[str, Foreign] = NO_FOREIGN, declarations: Declarations | None = None
) -> AsyncIterator[RabbitmqPublisher]:
    """Open a publisher for the `with` block. Raises BrokerUnavailable."""
    async with open_channel_pool(settings, "publisher", channels=len(CHANNELS)) as pool:
        yield RabbitmqPublisher(settings, pool, foreign, declarations)
