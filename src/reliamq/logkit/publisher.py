"""Checks messages, appends them to the logs of their shares, and has an outcome for each by the caller's deadline."""

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any
from zlib import crc32

from reliamq.logkit.catalog import Declared, declared
from reliamq.logkit.codec import name_of, record_of
from reliamq.logkit.contract import ForeignStream, Log, Record, Refused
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

FRESH_SECONDS = 10.0
RESERVE_BYTES, ESCAPED_BYTES = 32_768, 12
"""A message must fit into a dead letter too, which needs a reserve and may escape key and headers."""
Store = Callable[[], Coroutine[Any, Any, Sequence[Outcome]]]


class LogPublisher:
    """Publishes messages; see `reliamq.spi.Publisher`.  streams: the topics of other programs, by name."""

    gathering_rounds = 1

    def __init__(
        self, log: Log, streams: Mapping[str, ForeignStream], redeclare: Callable[[str], Awaitable[None]]
    ) -> None:
        self._redeclare = redeclare
        self._log, self._streams, self._topics = log, streams, dict[str, tuple[Declared | None, float]]()
        self._appending: dict[str, asyncio.Task[Sequence[Outcome]]] = {}  # the last call for each topic
        self._refused: set[str] = set()  # topics that the broker may have lost

    def route(self, message: Message) -> str:
        return message.topic

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        batch = redirected(batch, self._streams) if self._streams else batch
        parts = defaultdict[str, list[Message]](list)
        for message in batch:
            parts[message.topic].append(message)
        sending = [self._send(topic, part, deadline, chained) for topic, part in parts.items()]
        if len(sending) == 1:
            return await sending[0]
        outcomes = dict(zip(parts, map(iter, await asyncio.gather(*sending)), strict=True))
        return [next(outcomes[message.topic]) for message in batch]

    async def _send(self, topic: str, batch: Sequence[Message], deadline: float, chained: bool) -> Sequence[Outcome]:
        """Send the messages of one topic that pass the checks."""
        if topic in self._streams:
            return await send_in_waves(partial(self._append_foreign, topic, deadline), batch, deadline)
        checked = await self._checked(topic, batch, deadline)
        if chained:
            behind = behind_rejected(batch, {index for index, one in enumerate(checked) if isinstance(one, Rejection)})
            checked = [behind.get(index, one) for index, one in enumerate(checked)]
        pairs = [(message, one) for message, one in zip(batch, checked, strict=True) if isinstance(one, Record)]
        records, going = {id(message): record for message, record in pairs}, [message for message, _ in pairs]

        async def append(part: Sequence[Message]) -> Sequence[Outcome]:
            store = partial(self._outcomes, topic, part, [records[id(message)] for message in part])
            return await self._append(topic, part, store, deadline)

        # Without waves a message could be stored although an earlier one of its key got lost (P5)
        outcomes = iter(await (append(going) if self._log.atomic and going else send_in_waves(append, going, deadline)))
        return [next(outcomes) if isinstance(one, Record) else one for one in checked]

    async def _checked(self, topic: str, batch: Sequence[Message], deadline: float) -> Sequence[Record | Rejection]:
        """Return the record or the rejection of each message.  A rejection never rests on a remembered declaration."""
        known, fresh_until = self._topics.get(topic, (None, 0.0))
        if time.monotonic() < fresh_until and topic not in self._refused:
            checked = [self._record_of(message, known) for message in batch]
            if Rejection not in map(type, checked):
                return checked
        try:
            async with asyncio.timeout(deadline - time.monotonic()):
                known = await declared(self._log, topic)
                if known is None or not known.groups or topic in self._refused:
                    await self._redeclare(topic)
                    self._refused.discard(topic)
                    known = await declared(self._log, topic)
        except (BrokerUnavailable, ConfigurationError, TimeoutError) as error:
            return [_not_sent(message, error) for message in batch]
        self._topics[topic] = known, time.monotonic() + FRESH_SECONDS
        return [self._record_of(message, known) for message in batch]

    def _record_of(self, message: Message, known: Declared | None) -> Record | Rejection:
        group = message.only_group
        if known is None or not known.groups or (group is not None and name_of(group) not in known.groups):
            return unroutable(message)
        room = self._log.largest - RESERVE_BYTES - (ESCAPED_BYTES - 1) * (message.size - len(message.body))
        if message.size > known.max_message_bytes or message.size > room:
            limits = f"the topic allows {known.max_message_bytes}, and the broker {max(0, room)} with these headers"
            return Rejection(message.id, RejectionReason.TOO_LARGE, f"it has {message.size} bytes; {limits}")
        try:
            return record_of(message, crc32(message.id.encode() if message.key is None else message.key) % known.shares)
        except UnicodeEncodeError as error:
            return Rejection(message.id, RejectionReason.INVALID, f"UTF-8 cannot hold its text: {error}", error)

    async def _append_foreign(self, topic: str, deadline: float, messages: Sequence[Message]) -> Sequence[Outcome]:
        return await self._append(topic, messages, partial(_foreign_outcomes, self._streams[topic], messages), deadline)

    async def _append(
        self, topic: str, messages: Sequence[Message], store: Store, deadline: float
    ) -> Sequence[Outcome]:
        """Call `store` once the topic's last call has ended.  At the deadline stop waiting, but cancel nothing."""
        try:
            while (earlier := self._appending.get(topic)) is not None and not earlier.done():
                async with asyncio.timeout(deadline - time.monotonic()):
                    await asyncio.wait([earlier])
        except TimeoutError as error:
            return [_not_sent(message, error) for message in messages]
        task = self._appending[topic] = asyncio.create_task(store())
        await asyncio.wait([task], timeout=max(0.0, deadline - time.monotonic()))
        return task.result() if task.done() else [InDoubt(one.id, "the broker has not answered") for one in messages]

    async def _outcomes(self, topic: str, messages: Sequence[Message], records: Sequence[Record]) -> Sequence[Outcome]:
        try:
            answers = await self._log.append(name_of(topic), records)
        except (BrokerUnavailable, ConfigurationError) as error:
            return [_not_sent(message, error) for message in messages]
        if isinstance(answers[0], Refused) and answers[0].reason is RejectionReason.UNAVAILABLE:
            self._refused.add(topic)
        return [_outcome(*each) for each in zip(messages, [one.share for one in records], answers, strict=True)]

    async def aclose(self) -> None:
        """End the calls for which nobody waits any more.  Their messages may be stored."""
        await end_tasks(self._appending.values())


async def _foreign_outcomes(stream: ForeignStream, messages: Sequence[Message]) -> Sequence[Outcome]:
    try:
        answers = await stream.append(messages)
    except (BrokerUnavailable, ConfigurationError) as error:
        return [_not_sent(message, error) for message in messages]
    return [_outcome(message, 0, answer) for message, answer in zip(messages, answers, strict=True)]


def _not_sent(message: Message, error: Exception) -> Rejection:
    # A missing right is no fault of the message, so it counts as an outage and parks no row of an outbox
    why = str(error) or "the broker has not answered an earlier request"
    return Rejection(message.id, RejectionReason.UNAVAILABLE, f"not sent: {why}", error)


def _outcome(message: Message, share: int, answer: int | Exception) -> Outcome:
    if isinstance(answer, int):
        return Confirmation(message.id, f"{share}/{answer}")
    if isinstance(answer, Refused):
        return Rejection(message.id, answer.reason, str(answer), answer)
    return InDoubt(message.id, f"it was sent and not confirmed: {answer}", answer)
