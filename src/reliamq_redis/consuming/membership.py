"""A worker's membership of one group on one topic, which lasts while the worker asks for messages.

Each member regularly tells the server that it is there, and sees from the list of members which shares it gets.
While their lists differ, two may want one share.  That costs time and breaks nothing: only one has the share's token.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import time
import uuid
from collections.abc import Sequence
from contextlib import suppress

from reliamq.parts.data_loss import report_data_loss
from reliamq.parts.presence import Presence
from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.tasks import end_tasks
from reliamq.spi import BrokerUnavailable, Foreign
from reliamq_redis.catalog.names import ShareKeys, TopicKeys
from reliamq_redis.catalog.topics import TopicFacts, declare_topic, read_topic, restore_topic
from reliamq_redis.consuming.lease import ShareLease, ShareLost
from reliamq_redis.consuming.share import LONGEST_REST_SECONDS, REQUEST_FAILED, Memory, StreamShare
from reliamq_redis.scripts import script
from reliamq_redis.settings import RedisSettings
from reliamq_redis.storage.retention import Trimming
from reliamq_redis.wire.errors import FAILURES, explained, said
from reliamq_redis.wire.servers import Servers, open_servers, unavailable

__all__ = ["Membership"]

logger = logging.getLogger("reliamq.redis")
JOIN = script("join")
BEAT_SECONDS = 1.0
"""The pause before a member says again that it is there; longer with more than ten members, to spare the server."""
MEMBERS_PER_BEAT = 10
AWAY_SECONDS = 0.3
LEAVE_SECONDS = 10.0
STOOD_STILL = 2 / 3
"""The part of a lease after which a member that did nothing may have lost shares; it renews them after a third."""
SHORTEST_LEASE_SECONDS = 3.0
"""A share with a shorter lease would be lost to a moment's load."""


class Membership(Presence):
    """Takes and hands over the shares of one member.  shares: the shares that it has or waits for, by number."""

    foreign: Foreign | None = None

    def __init__(self, settings: RedisSettings, topic: str, group: str, lease: float) -> None:
        super().__init__(f"group '{group}' on '{topic}'", logger, FAILURES)
        self._settings, self._topic, self._group = settings, topic, group
        self._lease = min(max(lease, SHORTEST_LEASE_SECONDS), max(settings.member_timeout_seconds, 1.0))
        self._member = _new_name()
        self.shares: dict[int, StreamShare] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._memories: dict[int, Memory] = {}
        self._facts: TopicFacts | None = None
        self._trimming: Trimming | None = None
        self._groups: frozenset[str] = frozenset()
        self._beat = BEAT_SECONDS

        # An outage hits all streams at once, so each kind of warning is limited for the whole group.
        self._retry_log = OutageLog(logger)
        self._failure_log = OutageLog(logger)
        self._lease_log = OutageLog(logger)

    def unavailable(self, what: str, error: BaseException) -> BrokerUnavailable:
        """See `reliamq.parts.presence.Presence.unavailable`."""
        return unavailable(self._settings, what, error)

    def handed(self) -> int:
        """Return how many deliveries this member has and has not settled."""
        return sum(window.handed for share in self.shares.values() if (window := share.window) is not None)

    # --- in the group ----------------------------------------------------------------------------------------------

    async def join(self) -> None:
        """Be in the group, with a part of its shares, until the worker asks for no messages and has none."""
        async with open_servers(self._settings) as servers:
            lanes = await self._prepare(servers)
            try:
                await self._stay_in(servers, lanes)
            except TimeoutError as error:  # it has no text for the log
                raise self.unavailable(self.label, error) from error
            finally:
                await self._leave(servers)

    async def _prepare(self, servers: Servers) -> int:
        """Get ready to join, and return how many shares the topic has."""
        facts = await self._read_facts(servers)
        self._trimming = Trimming(servers, self._settings, self._topic, facts)
        return facts.lanes

    async def _check_topic(self, servers: Servers) -> None:
        """Declare the topic or this group again if it is gone.  This is called at each beat."""
        await self._read_facts(servers)

    async def _read_facts(self, servers: Servers) -> TopicFacts:
        """Return how the topic was declared, and declare it again if somebody has deleted it since the last call."""
        try:
            facts, registered = await read_topic(servers, self._topic)
        except (ValueError, KeyError) as error:
            raise self.unavailable(f"reading how '{self._topic}' was declared", error) from error
        if facts is None and self._facts is not None:
            report_data_loss(logger, f"topic '{self._topic}'", "the topic is gone; declaring it again")
            registered = self._groups | {self._group}
            facts = await restore_topic(servers, self._topic, self._facts, registered)
        if facts is None:
            raise BrokerUnavailable(self._settings.url, f"{self.label} is not declared")

        if self._group in self._groups - registered:  # the server was restored to a time before the group existed
            await declare_topic(servers, self._topic, facts, [self._group])
            registered |= {self._group}

        self._facts = facts
        self._groups = registered
        return facts

    async def _stay_in(self, servers: Servers, lanes: int) -> None:
        """Take and hand over shares until the worker asks for no messages and has none.

        Raises BrokerUnavailable and redis-py's errors if the server is away for longer than a lease.
        """
        heard = time.monotonic()
        while not self.is_idle():
            began = time.monotonic()
            try:
                members = await self._say(servers)
                heard, self.joined = began, True
            except (*FAILURES, BrokerUnavailable) as error:
                if began - heard >= self._lease:
                    raise
                self._retry_log.warning(REQUEST_FAILED, self.label, explained(self._settings, error))
                await self._pause(AWAY_SECONDS, time.monotonic())
                continue
            if self._facts is not None and self._facts.lanes != lanes:
                detail = f"topic '{self._topic}' was declared again with {self._facts.lanes} streams, not {lanes}"
                raise BrokerUnavailable(self._settings.url, detail)  # joining again assigns the new streams
            own = range(members.index(self._member), lanes, len(members))
            for number, share in self.shares.items():
                if number not in own:
                    share.retire()
            for number in set(own) - self.shares.keys():
                self._take(servers, number)
            self._beat = BEAT_SECONDS * max(1.0, len(members) / MEMBERS_PER_BEAT)
            if self._trimming is not None:
                await self._trim(self._trimming)
            await self._pause(self._beat if len(self.shares) == len(own) else 0.1, began)

    async def _trim(self, trimming: Trimming) -> None:
        try:
            await trimming.run([number for number, share in self.shares.items() if share.window is not None])
        except (*FAILURES, BrokerUnavailable) as error:  # entries that stay do no harm
            logger.warning("topic '%s' cannot be trimmed, trying again later: %s", self._topic, said(error))

    async def _say(self, servers: Servers) -> Sequence[str]:
        """Tell the server that this member is there.  Return all members, in the order in which they joined."""
        key = TopicKeys(self._topic).members(self._group)
        milliseconds = int(max(self._lease, 4 * self._beat) * 1000)
        members = await servers.run(JOIN, [key], [self._member, milliseconds])
        await self._check_topic(servers)
        return sorted(name.decode() for name in members)

    async def _pause(self, seconds: float, began: float) -> None:
        left = began + seconds - time.monotonic()
        while left > 0 and not self.is_idle():
            slept_at = time.monotonic()
            await asyncio.sleep(min(left, 0.2))
            if time.monotonic() - slept_at > STOOD_STILL * self._lease:
                # The member counts as dead: a handler that stopped the whole process would do so again
                self._member = _new_name()
            left = began + seconds - time.monotonic()

    # --- shares ----------------------------------------------------------------------------------------------------

    def _take(self, servers: Servers, number: int) -> None:
        label = f"stream {number} of {self.label}"
        keys = ShareKeys(self._topic, number, self._group, foreign=self.foreign is not None)
        memory = self._memories.setdefault(number, Memory())
        lease = ShareLease(servers, keys, self._member, self._lease, label)
        share = StreamShare(lease, self._settings, self, memory, self.foreign, retry_log=self._retry_log)
        self.shares[number] = share
        self._tasks[number] = asyncio.create_task(self._hold(share, memory, label), name=label)

    async def _hold(self, share: StreamShare, memory: Memory, label: str) -> None:
        began = time.monotonic()
        try:
            await share.hold()
        except ShareLost as error:
            self._lease_log.warning("%s; taking it again", error)
        except (*FAILURES, BrokerUnavailable) as error:
            if not share.retiring:
                self._failure_log.warning("%s is lost, taking it again: %s", label, explained(self._settings, error))
                self.fail(label, error)
                await self._rest(share, memory, began)
        except Exception as error:
            logger.exception("%s failed, taking it again", label)
            self.fail(f"{label} failed", error)
            await self._rest(share, memory, began)
        finally:
            del self.shares[share.number], self._tasks[share.number]
            self.changed.set()

    async def _rest(self, share: StreamShare, memory: Memory, began: float) -> None:
        """Wait before taking a share again after an error, longer if errors go on.  began: when the last try began."""
        if time.monotonic() - began > LONGEST_REST_SECONDS:
            memory.pause.reset()
        left = memory.pause.longer()
        while left > 0 and not share.retiring:
            await asyncio.sleep(min(left, 0.2))
            left -= 0.2

    async def _leave(self, servers: Servers) -> None:
        """Hand over all shares, and leave the group."""
        for share in self.shares.values():
            share.retire()
        if tasks := list(self._tasks.values()):
            try:
                await asyncio.wait(tasks, timeout=LEAVE_SECONDS)
            finally:  # also when cancelled: nobody may renew what is not handed over, so that its lease ends
                await end_tasks(tasks)
        with suppress(*FAILURES, BrokerUnavailable):
            key = TopicKeys(self._topic).members(self._group)
            await servers.call(key, "ZREM", key, self._member)


def _new_name() -> str:
    # The time is first, because members are sorted by the time at which they joined
    return f"{time.time():015.3f} {socket.gethostname()} {os.getpid()} {uuid.uuid4().hex[:8]}"
