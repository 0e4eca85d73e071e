"""Stores the dead letters of all topics in one quorum queue, where no message expires.

To find dead letters, a process reads the whole queue and leaves every message in it.  One process at a time does so.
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

from aiormq.connection import Connection

from reliamq.parts.dead_letters import encode_each, facts_of, record_of
from reliamq.parts.paging import pages_of, unheard
from reliamq.spi import Confirmation, DeadLetterRecord, InDoubt, Outcome, Rejection, RejectionReason, rfc3339
from reliamq_rabbitmq.catalog.names import DEAD_LETTERS
from reliamq_rabbitmq.catalog.topology import open_topology
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Fate, Received
from reliamq_rabbitmq.wire.connection import answered, reaching, short_channel
from reliamq_rabbitmq.wire.frames import Outgoing, media_type
from reliamq_rabbitmq.wire.link import Link, open_link
from reliamq_rabbitmq.wire.long_journal import LongJournal, open_long_journal
from reliamq_rabbitmq.wire.records import OURS, headers_of, message_of, own_headers

__all__ = ["RabbitmqDeadLetters", "count_by_group", "headers_of_dead", "open_dead_letters"]

logger = logging.getLogger("reliamq.rabbitmq")
SHARE = 10
"""The reason and the traceback may each take a tenth of the room for headers, which AMQP has in one frame."""
SETTLE_SECONDS = 120.0


class _Name(NamedTuple):
    """Identifies one dead letter.  source, time: which application made its message, and when."""

    topic: str
    group: str
    message_id: str
    # Other programs may give several messages the same id
    source: str
    time: str
    died_at: str

    @property
    def identity(self) -> _Name:
        """The name without `died_at`, which is the same for all dead letters of one message in one group."""
        return _Name(*self[:-1], "")

    def matches(self, topic: str | None, group: str | None, message_id: str | None = None) -> bool:
        """Return whether each argument that is not None is that of this dead letter."""
        return topic in (None, self.topic) and group in (None, self.group) and message_id in (None, self.message_id)


class RabbitmqDeadLetters:
    """Stores, finds and removes the dead letters of one cluster; see `reliamq.spi.DeadLetters`."""

    def __init__(self, settings: RabbitmqSettings, link: Link) -> None:
        self._settings, self._link = settings, link

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        """Store dead letters; see `reliamq.spi.DeadLetters.add`."""
        channel = await self._link.get(deadline)
        room = channel.header_room
        outgoing, outcomes = encode_each(records, lambda one: _outgoing(one, room), "a text of it cannot be stored")
        fates = await channel.publish(list(outgoing.values()), deadline=deadline)
        if Fate.RETURNED in fates:
            logger.error("%s was deleted, with what was in it, and is declared again", DEAD_LETTERS)
            with reaching(self._settings, f"declaring {DEAD_LETTERS}"):
                await _declare(channel.connection, self._settings)
        if Fate.REFUSED in fates:
            self._link.renew(0, channel)
        for index, fate in zip(outgoing, fates, strict=True):
            outcomes[index] = _outcome(records[index].message.id, fate)
        return [outcomes[index] for index in range(len(records))]

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        """Return matching dead letters, oldest first; see `reliamq.spi.DeadLetters.find`."""
        newest, bodies = dict[_Name, _Name](), dict[_Name, Received]()

        def note(name: _Name, received: Received) -> None:
            if name.matches(topic, group, message_id):
                newest[name.identity] = max(name, newest.get(name.identity, name), key=_died)
                if len(bodies) < limit or name in bodies:
                    bodies[name] = received

        await self._read(note)
        names = sorted(newest.values(), key=_died)[: max(0, limit)]
        if missing := set(names) - bodies.keys():  # the oldest were not the first, and memory must not hold all
            await self._read(lambda name, received: bodies.update({name: received} if name in missing else {}))
        return [_record(bodies[name]) for name in names if name in bodies]

    async def scan(
        self, *, topic: str | None = None, group: str | None = None
    ) -> AsyncGenerator[Sequence[DeadLetterRecord], None]:
        """Yield the dead letters that match; see `reliamq.spi.PagedDeadLetters.scan`."""
        async with self._reading() as journal, aclosing(_named(journal)) as pages:
            async for page in pages:
                if records := [_record(received) for name, received in page if name.matches(topic, group)]:
                    yield records

    async def remove(self, records: Sequence[DeadLetterRecord], *, progress: Callable[[int], None] = unheard) -> int:
        """Remove dead letters; see `reliamq.spi.PagedDeadLetters.remove`."""
        if not records:
            return 0
        deaths = dict[_Name, list[tuple[_Name, int]]]()
        async with self._reading() as journal:
            await _take_all(journal, lambda name, one: deaths.setdefault(name.identity, []).append((name, one.tag)))
            doomed = await _choose(deaths, records)
            staying = sorted(tag for each in deaths.values() for _, tag in each)
            for page in pages_of(doomed):
                await journal.remove_among([tag for tags in page for tag in tags], staying)
                progress(len(page))
            await answered(journal.settle(), SETTLE_SECONDS)
        progress(len(records) - len(doomed))
        return len(doomed)

    async def _read(self, take: Callable[[_Name, Received], None]) -> None:
        async with self._reading() as journal:
            await _take_all(journal, take)

    @asynccontextmanager
    async def _reading(self) -> AsyncIterator[LongJournal]:
        """Join the readers of the dead letters.  Once reading has begun, others wait until the `with` block ends."""
        channel = await self._link.get(time.monotonic() + self._settings.request_timeout_seconds)
        with reaching(self._settings, f"reading {DEAD_LETTERS}"):
            async with open_long_journal(channel.connection, self._settings, DEAD_LETTERS) as journal:
                yield journal


async def _named(journal: LongJournal) -> AsyncGenerator[Sequence[tuple[_Name, Received]], None]:
    """Yield all dead letters with their names, page by page."""
    foreign = 0
    async with aclosing(journal.pages()) as pages:
        async for page in pages:
            named = [(name, received) for received in page if (name := _name_in(received))]
            foreign += len(page) - len(named)
            yield named
    if foreign:
        logger.error("%s holds %d messages that reliamq did not write", DEAD_LETTERS, foreign)
    if journal.is_full:
        logger.warning("%s may hold more, but before RabbitMQ 4.0 only 65,535 can be read at a time", DEAD_LETTERS)


async def _take_all(journal: LongJournal, take: Callable[[_Name, Received], None]) -> None:
    async with aclosing(_named(journal)) as pages:
        async for page in pages:
            for name, received in page:
                take(name, received)


async def _choose(
    deaths: dict[_Name, list[tuple[_Name, int]]], records: Sequence[DeadLetterRecord]
) -> Sequence[Sequence[int]]:
    """Take the messages to remove out of `deaths`, and return the tags of each, in the order of the queue."""
    doomed: list[Sequence[int]] = []
    for page in pages_of(records):
        doomed += filter(None, [_pop_if_last(deaths, _name_of(record)) for record in page])
        await asyncio.sleep(0)
    return sorted(doomed, key=min)


def _pop_if_last(deaths: dict[_Name, list[tuple[_Name, int]]], name: _Name) -> Sequence[int]:
    """If `name` is the last death of its message, forget all deaths of the message and return their tags."""
    # The last death goes last: if the removal stops halfway, no former death comes to light again
    in_order = sorted(deaths.get(name.identity, ()), key=lambda one: _died(one[0]))
    if not in_order or in_order[-1][0] != name:
        return ()
    del deaths[name.identity]
    return [tag for _, tag in in_order]


def _died(name: _Name) -> float:
    return datetime.fromisoformat(name.died_at).timestamp()


async def count_by_group(connection: Connection, settings: RabbitmqSettings, number: int) -> Counter[tuple[str, str]]:
    """Read the first `number` messages in the queue of dead letters, and count them by topic and group.

    This writes nothing and leaves all in the queue.  It waits for ever if there are fewer, or another process reads.
    """
    found, all_came = list[_Name | None](), asyncio.Event()

    def came(received: Received) -> None:
        found.append(_name_in(received))
        if len(found) >= number:
            all_came.set()

    async with short_channel(connection, settings) as channel:
        reading = channel.consume(DEAD_LETTERS, prefetch=number, deliver=came, cancelled=all_came.set)
        await answered(reading, settings.request_timeout_seconds)
        await all_came.wait()
    return Counter((name.topic, name.group) for name in {one.identity for one in found if one is not None})


def headers_of_dead(record: DeadLetterRecord, room: int, more: Iterable[tuple[str, str]] = ()) -> bytes:
    """Encode the headers of a dead letter.  A long reason or traceback is cut to a tenth of `room`.

    room: how many bytes AMQP has for headers; the result may still be longer.  more: headers to add.
    """
    facts = {"topic": record.message.topic, "group": record.group, **facts_of(record, longest=room // SHARE)}
    return headers_of(record.message, [*((OURS + name, text) for name, text in facts.items()), *more])


def _outgoing(record: DeadLetterRecord, room: int) -> Outgoing:
    headers = headers_of_dead(record, room)
    if len(headers) > room:
        raise ValueError(f"its headers have {len(headers)} bytes with why it died, and there is room for {room}")
    return Outgoing("", DEAD_LETTERS, media_type(record.message.content_type), headers, record.message.body)


def _name_of(record: DeadLetterRecord) -> _Name:
    message = record.message
    return _Name(
        message.topic, record.group, message.id, message.source, rfc3339(message.time), record.died_at.isoformat()
    )


def _name_in(received: Received) -> _Name | None:
    facts, attributes = own_headers(received.headers), ("id", "source", "time")
    message = [received.headers.get(f"cloudEvents:{name}") for name in attributes]
    parts = [facts.get("topic"), facts.get("group"), *message, facts.get("died-at")]
    return _Name(*[str(part) for part in parts]) if all(isinstance(part, str) for part in parts) else None


def _record(received: Received) -> DeadLetterRecord:
    facts = {name: str(value) for name, value in own_headers(received.headers).items()}
    message = message_of(facts["topic"], received.content_type, received.body, received.headers)
    return record_of(message, facts["group"], facts)


def _outcome(message_id: str, fate: Fate) -> Outcome:
    if fate is Fate.CONFIRMED:
        return Confirmation(message_id)
    if fate in (Fate.UNSENT, Fate.RETURNED):
        return Rejection(message_id, RejectionReason.UNAVAILABLE, f"the dead letter is not stored: {fate.value}")
    return InDoubt(message_id, f"the dead letter is not confirmed: {fate.value}")


async def _declare(connection: Connection, settings: RabbitmqSettings) -> None:
    async with open_topology(connection, settings) as topology:
        await topology.queue(DEAD_LETTERS)


@asynccontextmanager
async def open_dead_letters(settings: RabbitmqSettings) -> AsyncIterator[RabbitmqDeadLetters]:
    """Connect for the `with` block, to store and read dead letters.  Raises BrokerUnavailable, NotPermitted."""
    async with open_link(settings, "dead letters") as link:
        with reaching(settings, f"declaring {DEAD_LETTERS}", starts=True):
            channel = await link.get(time.monotonic() + settings.request_timeout_seconds)
            await _declare(channel.connection, settings)
        yield RabbitmqDeadLetters(settings, link)
