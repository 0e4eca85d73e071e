"""Reports how far behind groups are.  The broker counts the queued messages, and members report the messages they hold.

Nobody can look at the first message of a quorum queue without taking it, which would count as a delivery.  So the age
of a message is known only while a member holds it.  For other messages, the reader reports how long it has seen them
waiting.
"""

from __future__ import annotations

import asyncio
import logging
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

from aiormq.connection import Connection
from aiormq.exceptions import ChannelNotFoundEntity

from reliamq.spi import GroupStatus, MemberStatus, TopicSpec
from reliamq_rabbitmq.catalog import names
from reliamq_rabbitmq.catalog.dead_letters import count_by_group
from reliamq_rabbitmq.catalog.topology import NO_QUEUE, count_shares
from reliamq_rabbitmq.consuming.holdings import Answer, Holding, question
from reliamq_rabbitmq.consuming.roster import JSON, NO_HEADERS
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Received
from reliamq_rabbitmq.wire.connection import answered, open_connection, reaching, short_channel
from reliamq_rabbitmq.wire.frames import Outgoing
from reliamq_rabbitmq.wire.link import Link, open_link

__all__ = ["open_status"]

logger = logging.getLogger("reliamq.rabbitmq")
ANSWER_SECONDS = 1.0
"""Members must answer within this many seconds.  Members of version 0.1 and blocked members do not answer."""
MOST_DEAD_LETTERS = 1_000
"""All groups share one queue of dead letters, so counting by group means reading the queue.  The queue is not read if
it has more than this many messages.
"""
DEAD_LETTERS_SECONDS, RESTING_SECONDS = 3.0, 300.0
"""Reading the dead letters times out after `DEAD_LETTERS_SECONDS`, and is then not tried for `RESTING_SECONDS`."""


@dataclass(frozen=True, slots=True)
class _Queue:
    """Holds the broker's numbers for a queue.  ready: how many messages have not been delivered yet."""

    ready: int
    consumers: int


EMPTY = _Queue(0, 0)


@dataclass(slots=True)
class _Group:
    """Collects the facts about a group during one status request.

    queues: the queue of each share, in the order of the shares.  answers: the answers of the group's members.
    """

    topic: str
    name: str
    queues: Sequence[_Queue]
    answers: list[Answer] = field(default_factory=list)

    @property
    def holdings(self) -> Mapping[int, Holding]:
        return {one.share: one for answer in self.answers for one in answer.holdings}

    @property
    def has_consumers(self) -> bool:
        return any(queue.consumers for queue in self.queues)

    @property
    def all_answered(self) -> bool:
        """True if every member has reported which messages it holds."""
        expected = max((answer.members for answer in self.answers), default=0)
        consumed = {share for share, queue in enumerate(self.queues) if queue.consumers}
        return len(self.answers) >= expected and consumed <= self.holdings.keys()

    @property
    def unattended(self) -> int:
        """How many messages wait in shares for which no member has answered."""
        return sum(queue.ready for share, queue in enumerate(self.queues) if share not in self.holdings)

    @property
    def is_sure(self) -> bool:
        """True if every member has answered, and the broker reports a consumer for each share that a member holds.

        The broker reports a queue that answers slowly as empty and without consumers, so its numbers may be wrong.
        """
        return self.all_answered and all(self.queues[share].consumers for share in self.holdings)


class RabbitmqStatus:
    """Reports how far behind groups are; see `reliamq.spi.StatusReader`."""

    def __init__(self, settings: RabbitmqSettings, connection: Connection, link: Link) -> None:
        self._settings, self._connection, self._link = settings, connection, link
        # The broker logs an error for each question about something that does not exist, so answers are remembered
        self._shares: dict[tuple[str, str], int] = {}
        self._may_have_ladder = True
        # For each group with messages that no member holds: the time since which their number has not fallen, and
        # that number
        self._unattended: dict[tuple[str, str], tuple[float, int]] = {}
        self._dead_letters = _DeadLetterCount(connection, settings)

    async def read(self, topics: Sequence[TopicSpec]) -> Sequence[GroupStatus]:
        """See `reliamq.spi.StatusReader.read`."""
        names.check_specs(topics)
        with reaching(self._settings, "reading the status", starts=True):
            found = [await self._group(spec, group.name) for spec in topics for group in spec.groups]
            groups = [group for group in found if group.queues]
            await self._ask_members([group for group in groups if group.has_consumers])
            some_wait_long = await self._some_wait_long(groups)
            await self._dead_letters.update(*await self._queues([names.DEAD_LETTERS]) or [EMPTY])
        return [self._status(group, some_wait_long) for group in groups]

    # --- asking ----------------------------------------------------------------------------------------------------

    async def _group(self, spec: TopicSpec, group: str) -> _Group:
        topic = spec.name
        count = self._shares.pop((topic, group), 0) or await count_shares(
            self._connection, self._settings, topic, group
        )
        queues = [names.source_queue(topic, group, share, spec.foreign) for share in range(count)]
        if told := await self._queues(queues):
            self._shares[topic, group] = count
            return _Group(topic, group, told)
        return _Group(topic, group, [(await self._queues([queue]) or [EMPTY])[0] for queue in queues])  # missing queue

    async def _some_wait_long(self, groups: Sequence[_Group]) -> bool:
        """Return whether any message waits in the queues of late retries.  The first late retry creates the queues."""
        if not (self._may_have_ladder or any(answer.postpones for group in groups for answer in group.answers)):
            return False
        ladder = await self._queues([names.delay_step(step) for step in range(names.STEPS)])
        self._may_have_ladder = bool(ladder)
        return any(step.ready for step in ladder)

    async def _queues(self, queues: Sequence[str]) -> Sequence[_Queue]:
        """Return the broker's numbers for these queues, or an empty sequence if any of the queues does not exist."""
        seconds = self._settings.request_timeout_seconds
        try:
            async with short_channel(self._connection, self._settings) as channel:
                told = [await answered(channel.queue_declare(queue, passive=True), seconds) for queue in queues]
        except ChannelNotFoundEntity as error:
            if NO_QUEUE not in str(error):
                raise
            return ()
        return [_Queue(one.message_count or 0, one.consumer_count or 0) for one in told]

    async def _ask_members(self, groups: Sequence[_Group]) -> None:
        """Ask the members of these groups what they hold, and add their answers to the groups."""
        if not groups:
            return
        asked, all_answered = {names.members_exchange(one.topic, one.name): one for one in groups}, asyncio.Event()

        def hear(received: Received) -> None:
            try:
                answer = Answer.decode(received.body)
                asked[answer.exchange].answers.append(answer)
            except (ValueError, TypeError, KeyError) as error:
                logger.warning("an answer that no member gave: %r", error)
            if all(group.all_answered for group in groups):
                all_answered.set()

        queue, seconds = f"reliamq.status-{uuid.uuid4()}", self._settings.request_timeout_seconds
        async with short_channel(self._connection, self._settings) as channel:
            await answered(channel.queue_declare(queue, exclusive=True, auto_delete=True), seconds)
            await answered(channel.consume(queue, prefetch=None, deliver=hear, cancelled=all_answered.set), seconds)
            with suppress(TimeoutError):  # a broker that is short of memory or disk space blocks publishing
                async with asyncio.timeout(ANSWER_SECONDS):
                    writer = await self._link.get(time.monotonic() + seconds)
                    questions = [Outgoing(exchange, "", JSON, NO_HEADERS, question(queue)) for exchange in asked]
                    await writer.publish(questions, deadline=time.monotonic() + seconds)
                    await all_answered.wait()

    # --- what follows from the answers -----------------------------------------------------------------------------

    def _status(self, group: _Group, some_wait_long: bool) -> GroupStatus:
        """Return the status of a group.  some_wait_long: whether messages of any group wait for a late retry."""
        holdings, dead = group.holdings.values(), self._dead_letters
        inexact = {
            "unfinished": some_wait_long or not group.is_sure,
            "oldest_seconds": group.unattended or not group.all_answered,
            "retrying": some_wait_long or group.unattended or not group.all_answered,
            "dead_letters": dead.by_group is None,
            "members": not group.all_answered,
        }
        return GroupStatus(
            group.topic,
            group.name,
            unfinished=sum(queue.ready for queue in group.queues) + sum(one.messages for one in holdings),
            oldest_seconds=self._age(group),
            retrying=sum(one.retrying for one in holdings),
            dead_letters=dead.in_all if dead.by_group is None else dead.by_group[group.topic, group.name],
            members=tuple(MemberStatus(one.name, _shares_of(one)) for one in sorted(group.answers)),
            estimates=frozenset(name for name, is_so in inexact.items() if is_so),
        )

    def _age(self, group: _Group) -> float | None:
        """Return the age of the group's oldest message, as far as it is known.

        For messages that no member holds, the age is how long this reader has seen them waiting.  That time starts
        again whenever their number falls.
        """
        key, now = (group.topic, group.name), time.time()
        times = [one.oldest for one in group.holdings.values() if one.oldest is not None]
        since, before = self._unattended.pop(key, (now, 0))
        if group.unattended >= before > 0:
            times.append(since)
        if group.unattended:  # if their number has fallen, a member that does not answer is handling them
            self._unattended[key] = since if group.unattended >= before else now, group.unattended
        return max(0.0, now - min(times)) if times else None


class _DeadLetterCount:
    """Counts the dead letters.

    in_all: the total for all groups.  by_group: the count for each topic and group; None if the queue was not read.
    """

    def __init__(self, connection: Connection, settings: RabbitmqSettings) -> None:
        self._connection, self._settings, self._rests_until = connection, settings, 0.0
        self.in_all = 0
        self.by_group: Counter[tuple[str, str]] | None = None

    async def update(self, queue: _Queue) -> None:
        """Take the total from `queue`.  If it is small, and has changed or `by_group` is None, count by group."""
        if queue.consumers:  # somebody is reading the dead letters, so the broker's number is too low
            return
        if queue.ready != self.in_all or self.by_group is None:
            self.in_all, self.by_group = queue.ready, None if queue.ready else Counter()
            if 0 < queue.ready <= MOST_DEAD_LETTERS and time.monotonic() >= self._rests_until:
                await self._read()

    async def _read(self) -> None:
        try:
            async with asyncio.timeout(DEAD_LETTERS_SECONDS):
                self.by_group = await count_by_group(self._connection, self._settings, self.in_all)
        except TimeoutError:
            self._rests_until = time.monotonic() + RESTING_SECONDS


def _shares_of(answer: Answer) -> tuple[int, ...]:
    return tuple(sorted(one.share for one in answer.holdings))


@asynccontextmanager
async def open_status(settings: RabbitmqSettings) -> AsyncIterator[RabbitmqStatus]:
    """Connect for the `with` block, to read the status of groups.  Raises BrokerUnavailable, NotPermitted."""
    async with (
        open_connection(settings, "status") as connection,
        open_link(settings, "questions to members", near=connection) as link,
    ):
        yield RabbitmqStatus(settings, connection, link)
