"""Validates messages, appends them to the logs of their partitions, and reports each outcome by the deadline."""

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any
from zlib import crc32

from reliamq.logkit.catalog import TopicDeclaration, read_declaration
from reliamq.logkit.codec import encode_name, record_of
from reliamq.logkit.contract import ForeignStream, Log, Record, Refused
from reliamq.logkit.history import history_of
from reliamq.parts.chains import behind_rejected, send_in_waves, unroutable
from reliamq.runtime.tasks import end_tasks
from reliamq.spi import (
    BrokerUnavailable,
    ConfigurationError,
    Confirmation,
    InDoubt,
    Message,
    Outcome,
    Rejection,
    RejectionReason,
    redirected,
)

DECLARATION_CACHE_SECONDS = 10.0
RESERVE_BYTES = 32_768
"""The room for metadata that a message must leave, so that it also fits into a dead letter."""
ESCAPED_BYTES = 12
"""The worst-case size of one character of a key or header after escaping."""

Store = Callable[[], Coroutine[Any, Any, Sequence[Outcome]]]


class LogPublisher:
    """Publishes messages; see `reliamq.spi.Publisher`.

    Args:
        log: The broker.
        streams: The external topics, by name.
        redeclare: Declares a topic again if the broker has lost it.
        partition_counts: Receives each number of partitions that is read, with which a lost topic is declared again.
    """

    gathering_rounds = 1

    def __init__(
        self,
        log: Log,
        streams: Mapping[str, ForeignStream],
        redeclare: Callable[[str], Awaitable[None]],
        partition_counts: dict[str, int],
    ) -> None:
        self._redeclare = redeclare
        self._log = log
        self._streams = streams
        self._partition_counts = partition_counts
        self._history = history_of(log)
        self._topics = dict[str, tuple[TopicDeclaration | None, float, int]]()
        self._appending: dict[str, asyncio.Task[Sequence[Outcome]]] = {}  # the latest append of each topic
        self._refused: set[str] = set()  # topics that the broker may have lost

    def route(self, message: Message) -> str:
        return message.topic

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        batch = redirected(batch, self._streams) if self._streams else batch
        by_topic = defaultdict[str, list[Message]](list)
        for message in batch:
            by_topic[message.topic].append(message)

        sending = [self._send(topic, messages, deadline, chained) for topic, messages in by_topic.items()]
        if len(sending) == 1:
            return await sending[0]

        outcomes = dict(zip(by_topic, map(iter, await asyncio.gather(*sending)), strict=True))
        return [next(outcomes[message.topic]) for message in batch]

    async def _send(self, topic: str, batch: Sequence[Message], deadline: float, chained: bool) -> Sequence[Outcome]:
        """Validate and send the messages of one topic."""
        if topic in self._streams:
            return await send_in_waves(partial(self._append_external, topic, deadline), batch, deadline)

        checked = await self._validate(topic, batch, deadline)
        if chained:
            rejected = {index for index, result in enumerate(checked) if isinstance(result, Rejection)}
            behind = behind_rejected(batch, rejected)
            checked = [behind.get(index, result) for index, result in enumerate(checked)]

        pairs = [
            (message, result) for message, result in zip(batch, checked, strict=True) if isinstance(result, Record)
        ]
        records = {id(message): record for message, record in pairs}
        valid = [message for message, _ in pairs]

        async def append(wave: Sequence[Message]) -> Sequence[Outcome]:
            store = partial(self._append_records, topic, wave, [records[id(message)] for message in wave])
            return await self._append(topic, wave, store, deadline)

        if self._log.atomic and valid:
            outcomes = iter(await append(valid))
        else:  # otherwise a message could be stored although an earlier message with its key was lost (P5)
            outcomes = iter(await send_in_waves(append, valid, deadline))

        return [next(outcomes) if isinstance(result, Record) else result for result in checked]

    async def _validate(self, topic: str, batch: Sequence[Message], deadline: float) -> Sequence[Record | Rejection]:
        """Return the record or the rejection of each message. A rejection is never based on a cached declaration."""
        epoch = self._history.epoch()  # after a reconnect, a restored topic may have fewer partitions
        declaration, fresh_until, read_in_epoch = self._topics.get(topic, (None, 0.0, 0))
        if time.monotonic() < fresh_until and read_in_epoch == epoch and topic not in self._refused:
            checked = [self._record_of(message, declaration) for message in batch]
            if Rejection not in map(type, checked):
                return checked

        try:
            async with asyncio.timeout(deadline - time.monotonic()):
                declaration = await read_declaration(self._log, topic)
                if declaration is None or not declaration.groups or topic in self._refused:
                    await self._redeclare(topic)
                    self._refused.discard(topic)
                    declaration = await read_declaration(self._log, topic)
        except (BrokerUnavailable, ConfigurationError, TimeoutError) as error:
            return [_not_sent(message, error) for message in batch]

        self._topics[topic] = declaration, time.monotonic() + DECLARATION_CACHE_SECONDS, epoch
        if declaration is not None:
            self._partition_counts[topic] = declaration.partitions
        return [self._record_of(message, declaration) for message in batch]

    def _record_of(self, message: Message, declaration: TopicDeclaration | None) -> Record | Rejection:
        group = message.only_group
        if (
            declaration is None
            or not declaration.groups
            or (group is not None and encode_name(group) not in declaration.groups)
        ):
            return unroutable(message)

        room = self._log.largest - RESERVE_BYTES - (ESCAPED_BYTES - 1) * (message.size - len(message.body))
        if message.size > declaration.max_message_bytes or message.size > room:
            limits = (
                f"the topic allows {declaration.max_message_bytes}, and the broker {max(0, room)} with these headers"
            )
            return Rejection(message.id, RejectionReason.TOO_LARGE, f"it has {message.size} bytes; {limits}")

        try:
            return record_of(
                message, crc32(message.id.encode() if message.key is None else message.key) % declaration.partitions
            )
        except UnicodeEncodeError as error:
            return Rejection(message.id, RejectionReason.INVALID, f"UTF-8 cannot hold its text: {error}", error)

    async def _append_external(self, topic: str, deadline: float, messages: Sequence[Message]) -> Sequence[Outcome]:
        return await self._append(topic, messages, partial(_append_to_stream, self._streams[topic], messages), deadline)

    async def _append(
        self, topic: str, messages: Sequence[Message], store: Store, deadline: float
    ) -> Sequence[Outcome]:
        """Call `store` after the topic's previous append. The deadline ends the wait but cancels nothing."""
        try:
            while (earlier := self._appending.get(topic)) is not None and not earlier.done():
                async with asyncio.timeout(deadline - time.monotonic()):
                    await asyncio.wait([earlier])
        except TimeoutError as error:
            return [_not_sent(message, error) for message in messages]

        task = asyncio.create_task(store())
        self._appending[topic] = task
        await asyncio.wait([task], timeout=max(0.0, deadline - time.monotonic()))
        if task.done():
            return task.result()
        return [InDoubt(message.id, "the broker has not answered") for message in messages]

    async def _append_records(
        self, topic: str, messages: Sequence[Message], records: Sequence[Record]
    ) -> Sequence[Outcome]:
        try:
            answers = await self._log.append(encode_name(topic), records)
        except (BrokerUnavailable, ConfigurationError) as error:
            return [_not_sent(message, error) for message in messages]

        if isinstance(answers[0], Refused) and answers[0].reason is RejectionReason.UNAVAILABLE:
            self._refused.add(topic)

        return [
            _outcome(message, record.share, answer)
            for message, record, answer in zip(messages, records, answers, strict=True)
        ]

    async def aclose(self) -> None:
        """Cancel the appends that have outlived their deadline. Their messages may have been stored."""
        await end_tasks(self._appending.values())


async def _append_to_stream(stream: ForeignStream, messages: Sequence[Message]) -> Sequence[Outcome]:
    try:
        answers = await stream.append(messages)
    except (BrokerUnavailable, ConfigurationError) as error:
        return [_not_sent(message, error) for message in messages]
    return [_outcome(message, 0, answer) for message, answer in zip(messages, answers, strict=True)]


def _not_sent(message: Message, error: Exception) -> Rejection:
    # A missing permission is not the message's fault, so it counts as an outage and parks no outbox row
    why = str(error) or "the broker has not answered an earlier request"
    return Rejection(message.id, RejectionReason.UNAVAILABLE, f"not sent: {why}", error)


def _outcome(message: Message, partition: int, answer: int | Exception) -> Outcome:
    if isinstance(answer, int):
        return Confirmation(message.id, f"{partition}/{answer}")
    if isinstance(answer, Refused):
        return Rejection(message.id, answer.reason, str(answer), answer)
    return InDoubt(message.id, f"it was sent and not confirmed: {answer}", answer)
