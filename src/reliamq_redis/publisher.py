"""The publisher for Redis: it stores batches of messages, and waits until enough replicas have them.

For each batch it runs one script per stream, and then one `WAITAOF` (or `WAIT`) on the same connection.  The
messages are in doubt if too few replicas have them by the deadline, or if the connection ends.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Hashable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import lru_cache
from typing import Any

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
from reliamq_redis.catalog.names import foreign_facts, slot_of, stream_of
from reliamq_redis.catalog.topics import KnownTopics, TopicFacts
from reliamq_redis.scripts import script
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.errors import FAILURES, is_elsewhere, not_sent, refused, said
from reliamq_redis.wire.foreign import foreign_fields_of
from reliamq_redis.wire.pipe import ANSWER_SECONDS, Pipe, Pipes, Unfinished, in_words, open_pipes
from reliamq_redis.wire.records import fields_of
from reliamq_redis.wire.servers import Address

__all__ = ["RedisPublisher", "open_publisher"]

PUBLISH = script("publish")
RIGHTS = ("EVAL return 0", "EVALSHA 0 0", "EXISTS _", "XADD _ NOMKSTREAM * a b")
NOT_TRIED = 0
"""The script's answer for a message that it did not store because an earlier one of the same key was not stored."""
NO_GROUP_NEEDED = b" "
"""Tells the script that the stream is another program's, whose readers may have no group."""
ROUTES = 2
"""How many batches are under way at once: while one waits for replicas, another is made.  More would be smaller, and so
cost more.
"""
LONGEST_REMEMBERED = 256
known_slot = lru_cache(maxsize=10_000)(slot_of)
MOST_FIELDS = 7_000
"""Names and values: Lua passes on 8,000 at once."""


class _NotSentError(Exception):
    """Raised when a message cannot be sent.  outcome: the rejection that says why."""

    def __init__(self, outcome: Rejection) -> None:
        super().__init__(outcome.detail)
        self.outcome = outcome


class RedisPublisher:
    """The `reliamq.spi.Publisher` that stores messages in Redis Streams."""

    gathering_rounds = 1

    def __init__(
        self, settings: RedisSettings, pipes: Pipes, topics: KnownTopics, foreign: Mapping[str, Foreign] = NO_FOREIGN
    ) -> None:
        self._settings, self._servers, self._pipes, self._topics = settings, pipes.servers, pipes, topics
        self._foreign = dict(foreign)
        self._locks: dict[tuple[int, Address], asyncio.Lock] = {}
        self._lacking: set[Address] = set()  # servers whose replicas were away at the last write

    def route(self, message: Message) -> Hashable:
        """Return 0 or 1, by the message's key.  A batch of messages with 0 and one with 1 are sent at the same time.
        See `reliamq.spi.Publisher.route`.
        """
        return self._slot(message) % ROUTES

    def _slot(self, message: Message) -> int:
        if message.key is None:
            return slot_of(message.id.encode(errors="surrogatepass"))
        return known_slot(message.key) if len(message.key) <= LONGEST_REMEMBERED else slot_of(message.key)

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        """Store a batch; see `reliamq.spi.Publisher.send`."""
        outcomes: dict[int, Outcome] = {}
        chains = Chains() if chained else None
        parts = _Parts()
        for index, message in enumerate(redirected(batch, self._foreign) if self._foreign else batch):
            place = None if chains is None else chains.join(message)
            if place is not None and is_behind(place):
                outcomes[index] = held_back(message.id)
                continue
            try:
                part = parts.by_slot.get((message.topic, slot := self._slot(message)))
                if part is None or message.size > part.largest:
                    part = await self._part_for(message, slot, parts, deadline)
                part.add(index, message, place, _arguments(message, place, self._foreign.get(message.topic)))
            except _NotSentError as error:
                outcomes[index] = error.outcome
                fail(place)
        sending = [self._send_parts(*way, those, deadline) for way, those in parts.filled().items()]
        for told in [await sending[0]] if len(sending) == 1 else await asyncio.gather(*sending):
            outcomes |= told
        return [outcomes[index] for index in range(len(batch))]

    # --- where to --------------------------------------------------------------------------------------------------

    async def _part_for(self, message: Message, slot: int, parts: _Parts, deadline: float) -> _Part:
        """Return the part of a batch to which a message belongs.  Raises _NotSentError if it cannot be sent."""
        stream, facts = await self._destination(message, slot, parts.holders, deadline)
        way = parts.by_way.setdefault((slot % ROUTES, parts.holders[stream]), {})
        if stream not in way:
            way[stream] = _Part(self._settings, message.topic, stream, facts)
        parts.by_slot[message.topic, slot] = way[stream]
        return way[stream]

    async def _destination(
        self, message: Message, slot: int, holders: dict[str, Address], deadline: float
    ) -> tuple[str, TopicFacts]:
        """Return the stream for a message, and how its topic was declared.  Raises _NotSentError if it cannot be sent.
        holders: the server of each stream that was found before; this adds the server of the message's stream.
        """
        is_foreign = message.topic in self._foreign
        declared = foreign_facts(message.topic) if is_foreign else message.topic
        facts = self._topics.known.get(declared)
        if facts is None or message.size > facts.max_message_bytes:  # somebody may have raised the limit
            try:
                async with asyncio.timeout(max(0.0, deadline - time.monotonic())):
                    facts = await self._topics.ask_or_restore(declared)
            except (*FAILURES, BrokerUnavailable, ValueError, KeyError) as error:
                what = f"topic '{message.topic}' cannot be looked up"
                raise _NotSentError(not_sent(self._settings, message.id, what, error)) from error
        if facts is None:
            raise _NotSentError(unroutable(message))
        if message.size > facts.max_message_bytes:
            raise _NotSentError(too_large(message, facts.max_message_bytes))
        stream = message.topic if is_foreign else stream_of(message.topic, slot % facts.lanes)
        if stream not in holders:
            try:
                async with asyncio.timeout(max(0.0, deadline - time.monotonic())):
                    holders[stream] = await self._servers.holder(stream)
            except (*FAILURES, BrokerUnavailable) as error:
                what = "nobody is known who holds its stream"
                raise _NotSentError(not_sent(self._settings, message.id, what, error)) from error
        return stream, facts

    # --- sending ---------------------------------------------------------------------------------------------------

    async def _send_parts(
        self, route: int, address: Address, parts: Sequence[_Part], deadline: float
    ) -> Mapping[int, Outcome]:
        """Send messages of one `route` to one server, and return the outcomes by index in the batch."""
        written = False
        try:
            async with (
                asyncio.timeout(max(0.0, deadline - time.monotonic())),
                # A server gets one batch of a route at a time
                self._locks.setdefault((route, address), asyncio.Lock()),
                self._pipes.to(address, self._replicas(parts)) as pipe,
            ):
                going = await self._confirmable(pipe, address, parts, deadline)
                written = True
                calls = [((part.stream,), part.arguments) for part in going]
                answers = await pipe.run(PUBLISH, calls) if calls else []
                for part, answer in zip(going, answers, strict=True):
                    part.take(answer)
                unsafe = await self._why_unsafe(pipe, address, parts, deadline)
        except (*FAILURES, BrokerUnavailable, Unfinished) as error:
            self._servers.forget()
            if not written:
                messages = [(index, message) for part in parts for index, (message, _) in part.messages.items()]
                return {index: not_sent(self._settings, one.id, "not sent", error) for index, one in messages}
            told = [part.outcomes(f"sent, and not confirmed: {said(error)}", error) for part in parts]
        else:
            doubt = f"stored, and not confirmed: {unsafe}" if unsafe else ""
            told = [part.outcomes(doubt if part.durability > Durability.DEVELOPMENT else "") for part in parts]
            for part in parts:
                self._learn(part)
        return {index: outcome for outcomes in told for index, outcome in outcomes.items()}

    async def _confirmable(
        self, pipe: Pipe, address: Address, parts: Sequence[_Part], deadline: float
    ) -> Sequence[_Part]:
        """Return the messages to send now.  Reject those that need more replicas than keep up with the server."""
        replicated = [part for part in parts if part.durability is Durability.REPLICATED]
        if address not in self._lacking or not replicated:
            return parts
        replicas, left = self._settings.replicas, deadline - time.monotonic() - ANSWER_SECONDS
        reached = await pipe.wait(replicas, max(0.001, min(left, self._settings.request_timeout_seconds)))
        if isinstance(reached, Exception) or reached >= replicas:  # the server refuses by itself, or all is well
            self._lacking.discard(address)
            return parts
        # Redis does so with min-replicas-to-write.  Stored without a confirmation, they would be sent and stored again
        for part in replicated:
            part.take(ResponseError(f"NOREPLICAS of what was sent before, {in_words(reached, replicas)}"))
        return [part for part in parts if part not in replicated]

    async def _why_unsafe(self, pipe: Pipe, address: Address, parts: Sequence[_Part], deadline: float) -> str:
        """Wait until enough replicas have the stored messages.  Return an empty text, or why the messages are not safe.
        Raises Unfinished if the connection ends.
        """
        replicas = self._replicas([part for part in parts if part.stored])
        if replicas is None:
            return ""
        # The caller sends unsafe messages again, and then they are stored twice.  So this gives up before the deadline
        # only if another server has become primary
        while True:
            left = deadline - time.monotonic() - ANSWER_SECONDS
            reached = await pipe.wait(replicas, max(0.001, min(left, self._settings.request_timeout_seconds)))
            if isinstance(reached, Exception):
                if is_elsewhere(reached):  # the server is no primary any more
                    self._servers.forget()
                else:
                    await asyncio.sleep(max(0.0, left))
                return said(reached)
            if reached >= replicas:
                return ""
            self._servers.forget()  # a server that is cut off does not know of another primary
            if left <= self._settings.request_timeout_seconds or await self._is_replaced(address, parts[0].stream):
                self._lacking.add(address)
                return in_words(reached, replicas)

    def _replicas(self, parts: Sequence[_Part]) -> int | None:
        """Return how many replicas must have these messages; None: not even the primary's disk must have them."""
        return self._settings.waits_for(max((part.durability for part in parts), default=Durability.DEVELOPMENT))

    async def _is_replaced(self, address: Address, stream: str) -> bool:
        """Return whether another server than `address` has the stream by now; False if no server can tell."""
        try:
            return await self._servers.holder(stream) != address
        except BrokerUnavailable:
            return False

    def _learn(self, part: _Part) -> None:
        """Forget how the topic was declared, or where its data is, if the server's answers show that it changed."""
        refusals = [one for one in part.answers if not isinstance(one, bytes)]
        if None in refusals:
            self._topics.known.pop(part.topic, None)
        if any(isinstance(one, Exception) and is_elsewhere(one) for one in refusals):
            self._servers.forget()


class _Parts:
    """The parts into which one batch is divided.

    holders: the server of each stream.  It stays for the whole batch, so that a key keeps its order in a failover.
    by_way: the parts by route and server, and then by stream.  by_slot: the parts by topic and the slot of a key.
    """

    def __init__(self) -> None:
        self.holders: dict[str, Address] = {}
        self.by_way: dict[tuple[int, Address], dict[str, _Part]] = {}
        self.by_slot: dict[tuple[str, int], _Part] = {}

    def filled(self) -> dict[tuple[int, Address], list[_Part]]:
        """Return the parts that have messages, by route and server."""
        ways = {way: [part for part in parts.values() if part.messages] for way, parts in self.by_way.items()}
        return {way: parts for way, parts in ways.items() if parts}


class _Part:
    """The messages of a batch that go to one stream.

    messages: the messages by their index in the batch.  arguments: the arguments of the script that stores them.
    largest: the size in bytes of the largest message that the topic accepts.
    answers: the script's answer for each message: the id of its stream entry, None if no group would receive it, 0 if
    an earlier message of its key was not stored, or the server's error.
    """

    def __init__(self, settings: RedisSettings, topic: str, stream: str, facts: TopicFacts) -> None:
        self._settings = settings
        self.topic, self.stream, self.durability = topic, stream, facts.durability
        self.largest = facts.max_message_bytes
        self.messages: dict[int, tuple[Message, Place | None]] = {}
        self.arguments: list[Any] = []
        self.answers: list[Any] = []

    def add(self, index: int, message: Message, place: Place | None, arguments: Sequence[Any]) -> None:
        """Add a message.  index: its number in the batch.  arguments: those with which the script stores it."""
        self.arguments += arguments
        self.messages[index] = message, place

    def take(self, answer: Any) -> None:
        """Remember the script's answer for each message, or the one error that stands for all of them."""
        self.answers = [answer] * len(self.messages) if isinstance(answer, Exception) else answer

    @property
    def stored(self) -> bool:
        """True if the server has stored any of the messages."""
        return any(isinstance(one, bytes) for one in self.answers)

    def outcomes(self, doubt: str, cause: BaseException | None = None) -> Mapping[int, Outcome]:
        """Return the outcomes by index in the batch.  doubt: why stored messages are in doubt; empty: all are safe.
        cause: the error behind the doubt, if there was one.
        """
        answers = self.answers or [b""] * len(self.messages)
        return {
            index: InDoubt(message.id, doubt, cause)
            if doubt and isinstance(answer, bytes)
            else self._outcome(message, place, answer)
            for (index, (message, place)), answer in zip(self.messages.items(), answers, strict=True)
        }

    def _outcome(self, message: Message, place: Place | None, answer: Any) -> Outcome:
        if isinstance(answer, bytes):
            return Confirmation(message.id, answer.decode())
        if answer is None:
            return unroutable(message)
        # If all messages got the same error, it is the outcome of the first of each key, and holds back the others
        if answer == NOT_TRIED or is_behind(place):
            return held_back(message.id)
        fail(place)
        return refused(self._settings, message.id, answer)


def rejection_of(message: Message, foreign: Foreign | None) -> Rejection | None:
    """Return the rejection of a message that no stream can hold, or None."""
    try:
        _arguments(message, None, foreign)
    except _NotSentError as error:
        return error.outcome
    return None


def _arguments(message: Message, place: Place | None, foreign: Foreign | None) -> Sequence[Any]:
    """Return the arguments with which the script stores a message.  Raises _NotSentError if no stream can hold it."""
    try:
        fields = fields_of(message) if foreign is None else foreign_fields_of(message, foreign)
        if len(fields) > MOST_FIELDS:
            raise ValueError(f"it has {len(fields) // 2} fields, and there is room for {MOST_FIELDS // 2}")
    except ValueError as error:
        detail = f"Redis cannot hold it: {error}"
        raise _NotSentError(Rejection(message.id, RejectionReason.INVALID, detail, error)) from error
    group = (message.only_group or "").encode() if foreign is None else NO_GROUP_NEEDED
    return [group, b"0" if place is None else place.chain.number, len(fields), *fields]


@asynccontextmanager
async def open_publisher(
    settings: RedisSettings, foreign: Mapping[str, Foreign] = NO_FOREIGN
) -> AsyncIterator[RedisPublisher]:
    """Open a publisher for a `with` block.  Raises BrokerUnavailable, or ConfigurationError if waiting is useless."""
    async with open_pipes(settings, RIGHTS) as pipes:
        topics = KnownTopics(pipes.servers)
        async with background_tasks(topics.keep_up(), name="looking how topics are declared"):
            yield RedisPublisher(settings, pipes, topics, foreign)
