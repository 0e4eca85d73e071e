"""Tracks the live consumers of a group through heartbeats on a fanout exchange, and assigns partitions to them.

Each consumer computes the assignment itself. A temporary disagreement only costs time, because single active consumer
ensures that the broker delivers a partition to one consumer at a time.

A consumer that does not know another gets a heartbeat directly in its queue. On the exchange, each join would cost
every member a message from every other one.

Status requests arrive on the same exchange, and each consumer replies with a report.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import secrets
import socket
import sys
import time
import uuid
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from math import inf
from typing import NamedTuple

from reliamq_rabbitmq.catalog.names import members_exchange
from reliamq_rabbitmq.consuming.assignment import owners_of
from reliamq_rabbitmq.consuming.context import ConsumerContext
from reliamq_rabbitmq.consuming.heartbeats import HEARTBEAT_SECONDS
from reliamq_rabbitmq.consuming.reports import REPLY_TO, WITH_IDS, ConsumerReport, PartitionReport
from reliamq_rabbitmq.wire.channel import Channel, ConnectionLost, Received
from reliamq_rabbitmq.wire.connection import CLIENT_ERRORS, await_reply, temporary_channel
from reliamq_rabbitmq.wire.frames import Outgoing, header_table, media_type

__all__ = ["Identity", "MemberList", "new_identity", "open_member_list"]

logger = logging.getLogger("reliamq.rabbitmq")
CONSUMERS_PER_INTERVAL = 10
"""The heartbeat interval grows with the group beyond this size, to limit the load on the broker."""
MAX_MISSED_HEARTBEATS = 4
LATE_HEARTBEATS = 2
ASKING_HEARTBEATS = 3
"""How long a new consumer asks for heartbeats. Its binding may take two seconds to reach the other nodes."""
QUEUE_PREFIX = "reliamq.member-"
MAX_RANK = 10_000
LEAVE_SECONDS = 2.0
NO_HEADERS = header_table(())
JSON = media_type("application/json")
ReportSource = Callable[[bool], tuple[Sequence[PartitionReport], bool]]
"""Returns a report on each of a consumer's partitions, and whether the consumer has used the delay queues.

The argument says whether the reports include message ids.
"""


class Identity(NamedTuple):
    """Identifies a consumer across reconnects, until it leaves its group.

    Attributes:
        since: The Unix time at which it joined.
        id: A random id.
    """

    since: float
    id: str


def new_identity() -> Identity:
    """Return the identity of a consumer that joins its group now."""
    return Identity(time.time(), str(uuid.uuid4()))


class Details(NamedTuple):
    """What the heartbeats add from version 0.4 on. The field names are transmitted.

    Attributes:
        worker: The id of the consumer's worker.
        rank: See `reliamq_rabbitmq.consuming.assignment`.
        sender: See `reliamq_rabbitmq.consuming.heartbeats`.
        token: Stands for the consumer in its sender's other heartbeats, until it reconnects.
    """

    worker: str
    rank: int
    sender: str
    token: str


class MemberList:
    """One consumer's view of the live consumers in its group.

    Args:
        identity: This consumer's identity.
        context: Its topic, group and connections.
        channel: Receives heartbeats and status requests.
        get_reports: Provides the content of status reports.
        get_rank: Returns the group's rank among this worker's subscriptions.
        changed: Set whenever this consumer's assignment may have changed.

    Attributes:
        heard_all: Set once this consumer has heard from another member, and from all members that the other one knows.
    """

    def __init__(
        self,
        identity: Identity,
        context: ConsumerContext,
        channel: Channel,
        get_reports: ReportSource,
        get_rank: Callable[[], int],
        changed: asyncio.Event,
    ) -> None:
        self._identity = identity
        self._context = context
        self._channel = channel
        self._get_reports = get_reports
        self._reply_queues: dict[str, bool] = {}  # for each pending status request, whether it asks for message ids
        self._exchange = members_exchange(context.topic, context.group)
        self._last_seen: dict[Identity, float] = {identity: float("inf")}
        self._wakeup = asyncio.Event()
        self._missed_echoes = 0
        self._echo_pending_since = 0.0
        self._changed = changed
        self._get_rank = get_rank
        self._heartbeats = context.pair.heartbeats
        self._queue_id = str(uuid.uuid4())  # this consumer's previous queue may still exist
        self._queue = QUEUE_PREFIX + self._queue_id
        self._asking_queues: set[str] = set()
        self._asks_until = -inf
        self._is_asked = False
        self._is_due = True
        self.heard_all = asyncio.Event()
        self.token = secrets.token_urlsafe(6)
        self.announced_at = -inf
        self._details = {identity: Details(context.worker.id, get_rank(), self._heartbeats.sender, self.token)}

    def partitions(self, count: int) -> frozenset[int]:
        """Return the numbers of the partitions that are assigned to this consumer, out of the group's `count`."""
        members = sorted(self._last_seen)
        rank = max(details.rank for details in self._details.values())
        if self._has_old_member or not rank:  # round-robin in the order of joining, as versions up to 0.3 always do
            return frozenset(range(members.index(self._identity), count, len(members)))

        members.sort(key=lambda member: self._details[member].worker)
        owners = owners_of(tuple(self._details[member].worker for member in members), count, rank)
        return frozenset(number for number, owner in enumerate(owners) if members[owner] == self._identity)

    @property
    def size(self) -> int:
        """The number of live consumers, including this one."""
        return len(self._last_seen)

    @property
    def _has_old_member(self) -> bool:
        return len(self._details) < len(self._last_seen)

    def _handle_message(self, received: Received) -> None:
        try:
            payload = json.loads(received.body)
            member = Identity(float(payload["since"]), str(payload["id"]))
            left = bool(payload["left"])
            details = None
            if "token" in payload:
                rank = min(int(payload["rank"]), MAX_RANK)
                details = Details(str(payload["worker"]), rank, str(payload["sender"]), str(payload["token"]))
        except (ValueError, KeyError, TypeError, OverflowError) as error:
            logger.warning("%s: ignoring a malformed heartbeat: %r", self._exchange, error)
            return

        if REPLY_TO in payload:
            self._reply_queues[str(payload[REPLY_TO])] = bool(payload.get(WITH_IDS))
            self._wakeup.set()
            return

        if details is not None:
            tokens = str(payload.get("tokens", "")).split()
            self._heartbeats.record(details.sender, tokens, (MAX_MISSED_HEARTBEATS - 1) * self.interval)

        if member == self._identity:
            self._missed_echoes = 0
            self._heartbeats.echoed_at = time.monotonic()
            return

        if left:
            self._remove(member)
            return

        knows = str(payload.get("knows", "")).split()
        is_new = member not in self._last_seen or details != self._details.get(member)
        if self.token not in knows:
            if "queue" in payload:
                self._asking_queues.add(f"{QUEUE_PREFIX}{payload['queue']}")
                self._wakeup.set()
            elif is_new:  # versions up to 0.4 name no queue
                self.request_heartbeat()
            elif details is not None:
                self._is_asked = True

        if is_new:
            self._changed.set()
        if details is not None:
            self._details[member] = details
        self._last_seen[member] = time.monotonic()

        if not self.heard_all.is_set() and {known.token for known in self._details.values()}.issuperset(knows):
            self.heard_all.set()

    def _remove(self, member: Identity) -> None:
        self._details.pop(member, None)
        if self._last_seen.pop(member, None) is not None:
            self._changed.set()

    def _silent_since(self, before: float) -> list[Identity]:
        """Return the members that have neither sent a heartbeat nor been listed in one since this time."""
        listed_at = self._heartbeats.seen_at
        return [
            member
            for member, seen_at in self._last_seen.items()
            if seen_at < before
            and (member not in self._details or listed_at.get(self._details[member].token, -inf) < before)
        ]

    @property
    def senders(self) -> Collection[str]:
        """The senders that this consumer's heartbeats reach."""
        return [details.sender for details in self._details.values()]

    def needs_own_heartbeat(self, now: float) -> bool:
        """Return whether the heartbeats in other groups cannot stand in for this consumer's."""
        # The intervals double, because the broker is more likely to be slow than to have lost a heartbeat
        awaits_echo = self._missed_echoes > 0 and now - self._echo_pending_since > 2**self._missed_echoes
        return awaits_echo or self._has_old_member or self._is_asked or now < self._asks_until

    def check_members(self, now: float) -> None:
        """Wake `run` if a member is about to expire, or the channel for publishing is lost."""
        if self._context.writer.lost or self._silent_since(now - (MAX_MISSED_HEARTBEATS - 1) * self.interval):
            self._wakeup.set()

    def request_heartbeat(self) -> None:
        self._is_due = True
        self._wakeup.set()

    def ask_for_members(self) -> None:
        """Send this consumer's next heartbeat. It lists the known members, and any other member answers it."""
        self._is_asked = True

    @property
    def silent_seconds(self) -> float:
        """How long this consumer's own heartbeats have not come back, or 0 until several are missing.

        They go out on one connection and return on the other, which a load balancer may have put on another node.
        """
        return time.monotonic() - self._echo_pending_since if self._missed_echoes > LATE_HEARTBEATS else 0.0

    @property
    def interval(self) -> float:
        return HEARTBEAT_SECONDS * max(1.0, len(self._last_seen) / CONSUMERS_PER_INTERVAL)

    async def run(self) -> None:
        """Send heartbeats, and expire silent consumers. Raises ConnectionLost when a connection closes."""
        self._asks_until = time.monotonic() + ASKING_HEARTBEATS * self.interval
        self._heartbeats.participants.add(self)
        try:
            while not (lost := self._channel.lost or self._context.writer.lost):
                self._wakeup.clear()
                if self._is_due:
                    await self._send_heartbeat()
                await self._answer_members()
                await self._send_reports()
                await self._wakeup.wait()

                if await self._context.writer.is_blocked():  # during a resource alarm, no heartbeats get through
                    self._missed_echoes = 0
                else:
                    self._expire_silent()
        finally:
            self._heartbeats.participants.remove(self)
        raise ConnectionLost(f"group heartbeats stopped: {lost}")

    def _expire_silent(self) -> None:
        if time.monotonic() - self._heartbeats.echoed_at > LATE_HEARTBEATS * self.interval:
            return  # the broker or this process is slow, and a rebalance would only add load

        for member in self._silent_since(time.monotonic() - MAX_MISSED_HEARTBEATS * self.interval):
            self._remove(member)
            self.ask_for_members()

    async def _send_heartbeat(self) -> None:
        self._is_due = False
        self._is_asked = False
        self.announced_at = time.monotonic()
        if not self._missed_echoes:
            self._echo_pending_since = self.announced_at
        self._missed_echoes += 1

        details = self._details[self._identity]._replace(rank=self._get_rank())
        if details != self._details[self._identity]:
            self._details[self._identity] = details
            self._changed.set()

        await self._publish(self._encode_heartbeat())

    async def _answer_members(self) -> None:
        queues = self._asking_queues
        self._asking_queues = set()
        if queues:
            await self._publish(self._encode_heartbeat(), queues)

    def _encode_heartbeat(self) -> bytes:
        tokens = " ".join(participant.token for participant in self._heartbeats.participants)
        knows = " ".join(member.token for member in self._details.values())
        details = self._details[self._identity]._asdict()
        return self._encode(left=False, knows=knows, tokens=tokens, queue=self._queue_id, **details)

    def _encode(self, **fields: object) -> bytes:
        return json.dumps({**self._identity._asdict(), **fields}).encode()

    async def _publish(self, body: bytes, queues: Collection[str] = ()) -> None:
        """Publish to these queues, or else to the whole group. A lost message only delays a rebalance or a report."""
        routes = [("", queue) for queue in queues] or [(self._exchange, "")]
        outgoing = [Outgoing(exchange, key, JSON, NO_HEADERS, body) for exchange, key in routes]
        await self._context.writer.publish(outgoing, deadline=time.monotonic() + self.interval)

    async def _send_reports(self) -> None:
        """Reply to the pending status requests."""
        reply_queues = self._reply_queues
        self._reply_queues = {}
        if reply_queues:
            name = f"{socket.gethostname()}-{os.getpid()}-{self._identity.id[:8]}"
            reports = self._get_reports(any(reply_queues.values()))
            body = ConsumerReport(self._exchange, name, len(self._last_seen), *reports).encode()
            await self._publish(body, reply_queues)

    async def join(self) -> None:
        """Start receiving the group's heartbeats."""
        seconds = self._context.settings.request_timeout_seconds
        await await_reply(self._channel.queue_declare(self._queue, exclusive=True, auto_delete=True), seconds)
        consuming = self._channel.consume(
            self._queue, prefetch=None, on_delivery=self._handle_message, cancelled=self.request_heartbeat
        )
        await await_reply(consuming, seconds)
        # Last, because the queue would outlive its channel if it never had a consumer
        await await_reply(self._channel.queue_bind(self._queue, self._exchange), seconds)

    async def announce_leaving(self) -> None:
        await self._publish(self._encode(left=True))

    async def leave(self) -> None:
        with suppress(*CLIENT_ERRORS):
            # The broker would delete it only later, and until then the group could not be deleted
            await await_reply(self._channel.queue_delete(self._queue), LEAVE_SECONDS)


@asynccontextmanager
async def open_member_list(
    identity: Identity,
    context: ConsumerContext,
    get_reports: ReportSource,
    get_rank: Callable[[], int],
    changed: asyncio.Event,
) -> AsyncIterator[MemberList]:
    """Receive a group's heartbeats for the `with` block.

    The other consumers learn of this one only once `MemberList.run` sends heartbeats.
    """
    async with temporary_channel(context.connection, context.settings) as channel:
        member_list = MemberList(identity, context, channel, get_reports, get_rank, changed)
        await member_list.join()
        try:
            yield member_list
        finally:
            if not isinstance(sys.exception(), CLIENT_ERRORS):  # after a failure, the request would only time out
                await member_list.leave()
