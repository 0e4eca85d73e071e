"""Stores the dead letters of all topics in one quorum queue, in which nothing expires.

To find dead letters, a process consumes the whole queue without acknowledging. Only one process reads at a time.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Sequence
from contextlib import aclosing, asynccontextmanager
from datetime import datetime
from typing import NamedTuple

from reliamq.parts.dead_letters import encode_each, facts_of, record_of
from reliamq.parts.identity import fingerprint_of
from reliamq.parts.paging import pages_of, unheard
from reliamq.spi import Confirmation, DeadLetterRecord, InDoubt, Outcome, Rejection, RejectionReason, rfc3339
from reliamq_rabbitmq.catalog.maintenance import (
    borrow_pool,
)
from reliamq_rabbitmq.catalog.names import DEAD_LETTERS
from reliamq_rabbitmq.catalog.topology import open_topology
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import PublishResult, Received
from reliamq_rabbitmq.wire.channel_pool import ChannelPool
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import await_reply, temporary_channel, translate_errors
from reliamq_rabbitmq.wire.frames import Outgoing, media_type
from reliamq_rabbitmq.wire.records import INTERNAL_PREFIX, decode_message, encode_headers, internal_headers
from reliamq_rabbitmq.wire.segmented_journal import SegmentedJournal, open_segmented_journal

__all__ = ["RabbitmqDeadLetters", "count_by_group", "encode_dead_letter_headers", "open_dead_letters"]

logger = logging.getLogger("reliamq.rabbitmq")
FAILURE_TEXT_DIVISOR = 10
"""The reason and the traceback may each use a tenth of the header space, which AMQP limits to one frame."""
REMOVAL_TIMEOUT_SECONDS = 120.0


class _Key(NamedTuple):
    """Identifies one dead letter by its message, its group and the time at which it was dead-lettered."""

    topic: str
    group: str
    message_id: str
    # External publishers may reuse an id, so the message's source and creation time are part of the key
    source: str
    time: str
    fingerprint: str
    died_at: str

    @property
    def identity(self) -> _Key:
        """The key without `died_at`, which is the same for all dead letters of one message in one group."""
        return _Key(*self[:-1], "")

    def matches(self, topic: str | None, group: str | None, message_id: str | None = None) -> bool:
        """Return whether this dead letter matches each filter that is not None."""
        return topic in (None, self.topic) and group in (None, self.group) and message_id in (None, self.message_id)


class RabbitmqDeadLetters:
    """Stores, finds and removes the dead letters of one cluster; see `reliamq.spi.DeadLetters`."""

    def __init__(self, settings: RabbitmqSettings, pool: ChannelPool) -> None:
        self._settings = settings
        self._pool = pool

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        """Store dead letters; see `reliamq.spi.DeadLetters.add`."""
        channel = await self._pool.get(deadline)
        max_header_bytes = channel.max_header_bytes
        outgoing, outcomes = encode_each(
            records, lambda record: _encode(record, max_header_bytes), "cannot encode it for AMQP"
        )
        results = await channel.publish(list(outgoing.values()), deadline=deadline)

        if PublishResult.RETURNED in results:
            logger.error("queue %s was deleted with its dead letters; declaring it again", DEAD_LETTERS)
            with translate_errors(self._settings, f"declaring {DEAD_LETTERS}"):
                await _declare(channel.owner, self._settings)
        if PublishResult.REFUSED in results:
            self._pool.renew(0, channel)

        for index, result in zip(outgoing, results, strict=True):
            outcomes[index] = _outcome(records[index].message.id, result)
        return [outcomes[index] for index in range(len(records))]

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        """Return matching dead letters, oldest first; see `reliamq.spi.DeadLetters.find`."""
        newest: dict[_Key, _Key] = {}
        bodies: dict[_Key, Received] = {}

        def collect(key: _Key, received: Received) -> None:
            if key.matches(topic, group, message_id):
                newest[key.identity] = max(key, newest.get(key.identity, key), key=_died_at)
                if len(bodies) < limit or key in bodies:
                    bodies[key] = received

        await self._read(collect)
        keys = sorted(newest.values(), key=_died_at)[: max(0, limit)]

        # To bound memory, only the first `limit` bodies were kept. If those were not the oldest, read the queue again.
        if missing := set(keys) - bodies.keys():
            await self._read(lambda key, received: bodies.update({key: received} if key in missing else {}))
        return [_decode(bodies[key]) for key in keys if key in bodies]

    async def scan(
        self, *, topic: str | None = None, group: str | None = None
    ) -> AsyncGenerator[Sequence[DeadLetterRecord]]:
        """Yield the dead letters that match; see `reliamq.spi.PagedDeadLetters.scan`."""
        async with self._reading() as journal, aclosing(_keyed_pages(journal)) as pages:
            async for page in pages:
                if records := [_decode(received) for key, received in page if key.matches(topic, group)]:
                    yield records

    async def remove(self, records: Sequence[DeadLetterRecord], *, progress: Callable[[int], None] = unheard) -> int:
        """Remove dead letters; see `reliamq.spi.PagedDeadLetters.remove`."""
        if not records:
            return 0

        by_message: dict[_Key, list[tuple[_Key, int]]] = {}

        def collect(key: _Key, received: Received) -> None:
            by_message.setdefault(key.identity, []).append((key, received.tag))

        async with self._reading() as journal:
            await _visit_all(journal, collect)
            removals = await _select_removals(by_message, records)
            retained = sorted(tag for entries in by_message.values() for _, tag in entries)

            for page in pages_of(removals):
                await journal.remove_among([tag for tags in page for tag in tags], retained)
                progress(len(page))
            await await_reply(journal.settle(), REMOVAL_TIMEOUT_SECONDS)

        progress(len(records) - len(removals))
        return len(removals)

    async def _read(self, visit: Callable[[_Key, Received], None]) -> None:
        async with self._reading() as journal:
            await _visit_all(journal, visit)

    @asynccontextmanager
    async def _reading(self) -> AsyncIterator[SegmentedJournal]:
        """Consume the dead-letter queue. Once reading has begun, other readers wait until the `with` block ends."""
        channel = await self._pool.get(time.monotonic() + self._settings.request_timeout_seconds)
        with translate_errors(self._settings, f"reading {DEAD_LETTERS}"):
            async with open_segmented_journal(channel.owner, self._settings, DEAD_LETTERS) as journal:
                yield journal


async def _keyed_pages(journal: SegmentedJournal) -> AsyncGenerator[Sequence[tuple[_Key, Received]]]:
    """Yield all dead letters with their keys, page by page."""
    unrecognized = 0
    async with aclosing(journal.pages()) as pages:
        async for page in pages:
            keyed = [(key, received) for received in page if (key := _key_of_delivery(received))]
            unrecognized += len(page) - len(keyed)
            yield keyed

    if unrecognized:
        logger.error("%s holds %d messages that reliamq did not write", DEAD_LETTERS, unrecognized)
    if journal.is_full:
        logger.warning("%s may hold more, but before RabbitMQ 4.0 only 65,535 can be read at a time", DEAD_LETTERS)


async def _visit_all(journal: SegmentedJournal, visit: Callable[[_Key, Received], None]) -> None:
    async with aclosing(_keyed_pages(journal)) as pages:
        async for page in pages:
            for key, received in page:
                visit(key, received)


async def _select_removals(
    by_message: dict[_Key, list[tuple[_Key, int]]], records: Sequence[DeadLetterRecord]
) -> Sequence[Sequence[int]]:
    """Pop the messages to remove from `by_message`, and return the delivery tags of each, in queue order."""
    removals: list[Sequence[int]] = []
    for page in pages_of(records):
        removals += filter(None, [_pop_if_latest(by_message, _key_of_record(record)) for record in page])
        await asyncio.sleep(0)
    return sorted(removals, key=min)


def _pop_if_latest(by_message: dict[_Key, list[tuple[_Key, int]]], key: _Key) -> Sequence[int]:
    """If `key` is its message's latest dead letter, pop all dead letters of that message and return their tags."""
    # The latest is removed last, so that an interrupted removal does not expose an earlier one
    in_order = sorted(by_message.get(key.identity, ()), key=lambda entry: _died_at(entry[0]))
    if not in_order or in_order[-1][0] != key:
        return ()
    del by_message[key.identity]
    return [tag for _, tag in in_order]


def _died_at(key: _Key) -> float:
    return datetime.fromisoformat(key.died_at).timestamp()


async def count_by_group(connection: Connection, settings: RabbitmqSettings, number: int) -> Counter[tuple[str, str]]:
    """Count the first `number` messages of the dead-letter queue by topic and group.

    This publishes and removes nothing. It waits forever if there are fewer messages, or if another process is reading.
    """
    found: list[_Key | None] = []
    all_received = asyncio.Event()

    def on_delivery(received: Received) -> None:
        found.append(_key_of_delivery(received))
        if len(found) >= number:
            all_received.set()

    async with temporary_channel(connection, settings) as channel:
        reading = channel.consume(DEAD_LETTERS, prefetch=number, on_delivery=on_delivery, cancelled=all_received.set)
        await await_reply(reading, settings.request_timeout_seconds)
        await all_received.wait()

    identities = {key.identity for key in found if key is not None}
    return Counter((identity.topic, identity.group) for identity in identities)


def encode_dead_letter_headers(
    record: DeadLetterRecord, max_header_bytes: int, extra: Iterable[tuple[str, str]] = ()
) -> bytes:
    """Encode the headers of a dead letter.

    Args:
        record: The dead letter.
        max_header_bytes: The header space in bytes. The reason and the traceback are each truncated to a tenth of
            it, but the result may still be longer.
        extra: Headers to add.
    """
    fields = {
        "topic": record.message.topic,
        "group": record.group,
        **facts_of(record, longest=max_header_bytes // FAILURE_TEXT_DIVISOR),
    }
    return encode_headers(
        record.message, [*((INTERNAL_PREFIX + field, text) for field, text in fields.items()), *extra]
    )


def _encode(record: DeadLetterRecord, max_header_bytes: int) -> Outgoing:
    headers = encode_dead_letter_headers(record, max_header_bytes)
    if len(headers) > max_header_bytes:
        raise ValueError(f"its dead-letter headers have {len(headers)} bytes, and the limit is {max_header_bytes}")
    return Outgoing("", DEAD_LETTERS, media_type(record.message.content_type), headers, record.message.body)


def _key_of_record(record: DeadLetterRecord) -> _Key:
    message = record.message
    return _Key(
        message.topic,
        record.group,
        message.id,
        message.source,
        rfc3339(message.time),
        fingerprint_of(message),
        record.died_at.isoformat(),
    )


def _key_of_delivery(received: Received) -> _Key | None:
    fields = internal_headers(received.headers)
    message = [received.headers.get(f"cloudEvents:{attribute}") for attribute in ("id", "source", "time")]
    parts = [fields.get("topic"), fields.get("group"), *message, _fingerprint_of(received), fields.get("died-at")]
    return _Key(*[str(part) for part in parts]) if all(isinstance(part, str) for part in parts) else None


def _fingerprint_of(received: Received) -> str | None:
    try:
        return fingerprint_of(decode_message("", received.content_type, received.body, received.headers))
    except KeyError, ValueError:  # reliamq did not write it, which `_keyed_pages` reports
        return None


def _decode(received: Received) -> DeadLetterRecord:
    fields = {field: str(value) for field, value in internal_headers(received.headers).items()}
    message = decode_message(fields["topic"], received.content_type, received.body, received.headers)
    return record_of(message, fields["group"], fields)


def _outcome(message_id: str, result: PublishResult) -> Outcome:
    if result is PublishResult.CONFIRMED:
        return Confirmation(message_id)
    if result in (PublishResult.UNSENT, PublishResult.RETURNED):
        return Rejection(message_id, RejectionReason.UNAVAILABLE, f"the dead letter is not stored: {result.value}")
    return InDoubt(message_id, f"the dead letter is not confirmed: {result.value}")


async def _declare(connection: Connection, settings: RabbitmqSettings) -> None:
    async with open_topology(connection, settings) as topology:
        await topology.declare_dead_letter_queue()


@asynccontextmanager
async def open_dead_letters(settings: RabbitmqSettings) -> AsyncIterator[RabbitmqDeadLetters]:
    """Connect for the `with` block, to store and read dead letters. Raises BrokerUnavailable or NotPermitted."""
    async with borrow_pool(settings, "dead letters") as pool:
        with translate_errors(settings, f"declaring {DEAD_LETTERS}", at_startup=True):
            channel = await pool.get(time.monotonic() + settings.request_timeout_seconds)
            await _declare(channel.owner, settings)
        yield RabbitmqDeadLetters(settings, pool)
