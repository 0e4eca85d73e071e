"""Publishes messages to RabbitMQ, and tells the caller by the deadline what became of each message.

Messages with the same key use the same channel, so that they are stored in the order in which they are sent.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Hashable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import lru_cache

from aiormq.connection import Connection

from reliamq.parts.chains import send_in_waves, too_large, unroutable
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
from reliamq_rabbitmq.catalog.facts import KnownTopics
from reliamq_rabbitmq.catalog.foreign import source_of
from reliamq_rabbitmq.catalog.names import group_exchange, routing_key
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel, Fate
from reliamq_rabbitmq.wire.connection import FAILURES, lacking_right, short_channel
from reliamq_rabbitmq.wire.foreign import write_foreign
from reliamq_rabbitmq.wire.frames import Outgoing, media_type
from reliamq_rabbitmq.wire.link import Link, open_link
from reliamq_rabbitmq.wire.records import headers_of

__all__ = ["RabbitmqPublisher", "open_publisher"]

LONGEST_REMEMBERED = 256
"""Bytes of a key whose routing key is remembered."""
remembered_routing_key = lru_cache(maxsize=10_000)(routing_key)
CHANNEL_DIGITS = len("0.0.0")
CHANNELS = {".".join(f"{number:03b}"): number for number in range(8)}
"""The number of each channel, by the first digits of the routing keys that it serves.  There are several channels,
because a quorum queue takes only 32 messages at a time from each, and stores these together.
"""
KEPT_FREE = 32 * 1024
"""Bytes of a message's headers that are kept free for the facts of a dead letter; a quarter where frames are small."""
NOT_FOUND = 404
JUDGED = {403: RejectionReason.REFUSED, NOT_FOUND: RejectionReason.UNROUTABLE, 406: RejectionReason.TOO_LARGE}
"""What the reply code of a closed channel says about the only message that was ever sent on it: no permission, no
exchange, over `max_message_size` (AMQP 0-9-1, section 1.5; RabbitMQ's documentation, "Channels").
"""


class RabbitmqPublisher:
    """Publishes messages to one cluster; see `reliamq.spi.Publisher`."""

    gathering_rounds = 1

    def __init__(
        self, settings: RabbitmqSettings, link: Link, foreign: Mapping[str, Foreign], declarations: Declarations | None
    ) -> None:
        self._settings, self._link, self._foreign = settings, link, foreign
        self._topics = KnownTopics(settings, foreign, declarations)

    def route(self, message: Message) -> Hashable:
        """Return the topic and the channel of a message; see `reliamq.spi.Publisher.route`."""
        return message.topic, _channel_of(message)

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        """Store a batch; see `reliamq.spi.Publisher.send`."""
        if chained:  # each message of a key waits for the confirm of the one before, as confirms come in any order
            return await send_in_waves(lambda wave: self.send(wave, deadline=deadline), batch, deadline)
        parts: dict[int, dict[int, Message]] = {}
        for index, message in enumerate(batch):
            parts.setdefault(_channel_of(message), {})[index] = message
        sending = [self._send_part(number, messages, deadline) for number, messages in parts.items()]
        results = await asyncio.gather(*sending, return_exceptions=True)
        failures = [result for result in results if isinstance(result, BaseException)]
        if failures and len(failures) == len(results):
            raise failures[0]
        outcomes: dict[int, Outcome] = {}
        for messages, result in zip(parts.values(), results, strict=True):
            if isinstance(result, BrokerUnavailable):
                reason = RejectionReason.UNAVAILABLE
                result = {index: Rejection(one.id, reason, str(result), result) for index, one in messages.items()}
            if isinstance(result, BaseException):
                raise result
            outcomes.update(result)
        return [outcomes[index] for index in range(len(batch))]

    async def _send_part(self, number: int, messages: Mapping[int, Message], deadline: float) -> Mapping[int, Outcome]:
        """Send messages on channel `number`, and return their outcomes, both by index in the batch."""
        channel = await self._link.get(deadline, number)
        outcomes, fates = await self._send(channel, messages, deadline)
        if Fate.REFUSED in fates:
            self._link.renew(number, channel)
        # If the broker closed the channel because of one message, it did not say which.  When each has a channel of its
        # own, the answer is about this message alone.
        if channel.closed_for in JUDGED:
            doubtful = {index: one for index, one in messages.items() if isinstance(outcomes[index], InDoubt)}
            outcomes |= await self._send_alone(channel.connection, doubtful, deadline)
        return outcomes

    async def _send_alone(
        self, connection: Connection, messages: Mapping[int, Message], deadline: float
    ) -> Mapping[int, Outcome]:
        """Send each message again on a channel of its own, and return the outcomes that replace the earlier ones."""
        outcomes: dict[int, Outcome] = {}
        with suppress(BrokerUnavailable, *FAILURES):  # then the other messages stay in doubt
            for index, message in messages.items():
                async with (
                    asyncio.timeout(max(0.0, deadline - time.monotonic())),
                    short_channel(connection, self._settings, confirms=True) as channel,
                ):
                    found, _ = await self._send(channel, {index: message}, deadline, alone=True)
                    outcome = found[index]
                    # If it was not sent now, it stays in doubt, because the broker may have stored it the first time
                    if not isinstance(outcome, Rejection) or outcome.reason.judges_message:
                        outcomes[index] = outcome
        return outcomes

    async def _send(
        self, channel: Channel, messages: Mapping[int, Message], deadline: float, *, alone: bool = False
    ) -> tuple[dict[int, Outcome], Sequence[Fate]]:
        """Send messages once.  Return their outcomes for the caller, and the broker's raw answers to those it got.

        messages: by index in the batch, like the outcomes.
        alone: True if there is one message, and the channel is used for nothing else.
        """
        topics = dict.fromkeys(message.topic for message in messages.values())
        limits = {topic: await self._topics.limit(channel.connection, topic, deadline) for topic in topics}
        outcomes: dict[int, Outcome] = {}
        outgoing: list[tuple[int, Outgoing]] = []
        for index, message in messages.items():
            one = _outgoing(message, limits[message.topic], channel.header_room, self._foreign.get(message.topic))
            if isinstance(one, Rejection):
                outcomes[index] = one
            else:
                outgoing.append((index, one))
        # One queue after another: a quorum queue writes and replicates at once what it gets at once, which costs the
        # broker a third less.  Messages of one key have one routing key, so that they stay in order.  On a foreign
        # topic they may have several.
        if not any(topic in self._foreign for topic in topics):
            outgoing.sort(key=lambda item: item[1].routing_key)
        fates = await channel.publish([one for _, one in outgoing], deadline=deadline)
        if channel.closed_for == NOT_FOUND:  # an exchange is gone
            self._topics.forget()
        for (index, _), fate in zip(outgoing, fates, strict=True):
            outcomes[index] = self._outcome(messages[index], fate, channel, alone=alone)
        return outcomes, fates

    def _outcome(self, message: Message, fate: Fate, channel: Channel, *, alone: bool) -> Outcome:
        """Return the outcome of a message that was sent.  alone: whether no other message has used the channel."""
        if fate is Fate.CONFIRMED:
            return Confirmation(message.id)
        if fate is Fate.RETURNED or (alone and channel.closed_for == NOT_FOUND):
            return _unroutable(message, self._foreign.get(message.topic))
        if fate is Fate.UNSENT:
            return Rejection(message.id, RejectionReason.UNAVAILABLE, "not sent: the broker took nothing in time")
        if fate is Fate.REFUSED:
            why = "the broker could not store it in every queue (basic.nack); it may be in some"
            return InDoubt(message.id, why)
        reason = JUDGED.get(channel.closed_for or 0)
        if alone and reason is not None:
            cause = lacking_right(self._settings, str(channel.lost))
            return Rejection(message.id, reason, f"the broker refuses it: {channel.lost}", cause)
        return InDoubt(message.id, f"sent, and not confirmed: {channel.lost or 'no answer in time'}")


def _channel_of(message: Message) -> int:
    """Return the number of the channel for a message, which is the same for all messages of a key."""
    try:
        return CHANNELS[_routing_key(message)[:CHANNEL_DIGITS]]
    except UnicodeEncodeError:  # the message will be refused
        return 0


def _routing_key(message: Message) -> str:
    key = message.key
    if key is None:
        return routing_key(message.id.encode())
    return remembered_routing_key(key) if len(key) <= LONGEST_REMEMBERED else routing_key(key)


def _outgoing(
    message: Message, limit: int | Rejection | None, room: int, foreign: Foreign | None
) -> Outgoing | Rejection:
    """Encode a message for AMQP, or reject it.

    limit: how many bytes its topic allows; None: there is no such topic; a Rejection: the limit cannot be read.
    room: how many bytes its headers can have.  foreign: how to write it, if its topic is another program's.
    """
    if limit is None:
        return _unroutable(message, foreign)
    if isinstance(limit, Rejection):
        return replace(limit, message_id=message.id)
    if message.size > limit:
        return too_large(message, limit)
    return encode_or_reject(message, room, foreign)


def encode_or_reject(message: Message, room: int, foreign: Foreign | None) -> Outgoing | Rejection:
    """Encode a message, or reject it if AMQP cannot carry it.  room: how many bytes of headers fit into a frame."""
    try:
        outgoing, room = _encode(message, foreign), room - min(KEPT_FREE, room // 4)
        if len(outgoing.headers) > room:
            raise ValueError(f"its headers have {len(outgoing.headers)} bytes, and there is room for {room}")
        return outgoing
    except ValueError as error:
        return Rejection(message.id, RejectionReason.INVALID, f"AMQP cannot carry it: {error}", error)


def _encode(message: Message, foreign: Foreign | None) -> Outgoing:
    exchange = message.topic
    if message.only_group is not None:  # a replay, which the other program must not get
        exchange = group_exchange(exchange if foreign is None else return_topic(exchange), message.only_group)
    elif foreign is not None:
        return write_foreign(message, foreign)
    headers = headers_of(message)
    return Outgoing(exchange, _routing_key(message), media_type(message.content_type), headers, message.body)


def _unroutable(message: Message, foreign: Foreign | None) -> Rejection:
    if foreign is None or message.only_group is not None:
        return unroutable(message)
    detail = f"{source_of(message.topic, foreign)} is not there"
    if foreign.queue is None:
        detail += ", or no queue is bound to it for the routing key: the message's key, or its header 'routing-key'"
    return Rejection(message.id, RejectionReason.UNROUTABLE, detail)


@asynccontextmanager
async def open_publisher(
    settings: RabbitmqSettings, *, foreign: Mapping[str, Foreign] = NO_FOREIGN, declarations: Declarations | None = None
) -> AsyncIterator[RabbitmqPublisher]:
    """Open a publisher for the `with` block.  Raises BrokerUnavailable."""
    async with open_link(settings, "publisher", channels=len(CHANNELS)) as link:
        yield RabbitmqPublisher(settings, link, foreign, declarations)
