"""Tracks the live consumers of a group through heartbeats on a fanout exchange, and assigns partitions to them.

Each consumer computes the assignment itself. A temporary disagreement only costs time, because single active consumer
ensures that the broker delivers a partition to one consumer at a time.

Status requests arrive on the same exchange, and each consumer replies with a report.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import socket
import sys
import time
import uuid
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

from reliamq.parts.pause import wait_for_event
from reliamq_rabbitmq.catalog.names import members_exchange
from reliamq_rabbitmq.consuming.context import ConsumerContext
from reliamq_rabbitmq.consuming.reports import REPLY_TO, WITH_IDS, ConsumerReport, PartitionReport
from reliamq_rabbitmq.wire.channel import Channel, ConnectionLost, Received
from reliamq_rabbitmq.wire.connection import CLIENT_ERRORS, await_reply, temporary_channel
from reliamq_rabbitmq.wire.frames import Outgoing, header_table, media_type

__all__ = ["Identity", "Roster", "new_identity", "open_roster"]

logger = logging.getLogger("reliamq.rabbitmq")
HEARTBEAT_SECONDS = 1.0
"""The heartbeat interval. It grows with the group beyond ten consumers, to limit the load on the broker."""
CONSUMERS_PER_INTERVAL = 10
MAX_MISSED_HEARTBEATS = 4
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


class Roster:
    """One consumer's view of the live consumers in its group.

    Args:
        identity: This consumer's identity.
        context: Its topic, group and connections.
        channel: Receives heartbeats and status requests.
        get_reports: Provides the content of status reports.

    Attributes:
        changed: Set whenever this consumer's assignment may have changed.
    """

    def __init__(
        self, identity: Identity, context: ConsumerContext, channel: Channel, get_reports: ReportSource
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
        self.changed = asyncio.Event()

    def partitions(self, count: int) -> frozenset[int]:
        """Return the numbers of the partitions that are assigned to this consumer, out of the group's `count`."""
        members = sorted(self._last_seen)  # round-robin, in the order of joining
        return frozenset(range(members.index(self._identity), count, len(members)))

    def _handle_message(self, received: Received) -> None:
        try:
            payload = json.loads(received.body)
            member = Identity(float(payload["since"]), str(payload["id"]))
            left = bool(payload["left"])
        except (ValueError, KeyError, TypeError) as error:
            logger.warning("%s: ignoring a malformed heartbeat: %r", self._exchange, error)
            return

        if REPLY_TO in payload:
            self._reply_queues[str(payload[REPLY_TO])] = bool(payload.get(WITH_IDS))
            self._wakeup.set()
            return

        if member == self._identity:
            self._missed_echoes = 0
            return

        if left:
            if self._last_seen.pop(member, None) is not None:
                self.changed.set()
            return

        if member not in self._last_seen:
            self._wakeup.set()  # so that the new consumer need not wait for the next heartbeat
            self.changed.set()
        self._last_seen[member] = time.monotonic()

    @property
    def silent_seconds(self) -> float:
        """How long this consumer's own heartbeats have not come back, or 0 until several are missing.

        They go out on one connection and return on the other, which a load balancer may have put on another node.
        """
        return time.monotonic() - self._echo_pending_since if self._missed_echoes > MAX_MISSED_HEARTBEATS else 0.0

    @property
    def _interval(self) -> float:
        return HEARTBEAT_SECONDS * max(1.0, len(self._last_seen) / CONSUMERS_PER_INTERVAL)

    async def run(self) -> None:
        """Send heartbeats, and expire silent consumers. Raises ConnectionLost when a connection closes."""
        while True:
            if not self._missed_echoes:
                self._echo_pending_since = time.monotonic()
            self._missed_echoes += 1

            await self._announce(left=False)
            self._wakeup.clear()
            await self._send_reports()
            await wait_for_event(self._wakeup, self._interval)

            if await self._context.writer.is_blocked():  # during a resource alarm, no heartbeats get through
                self._missed_echoes = 0
            else:
                self._expire_silent()
            if lost := self._channel.lost or self._context.writer.lost:
                raise ConnectionLost(f"group heartbeats stopped: {lost}")

    def _expire_silent(self) -> None:
        oldest = time.monotonic() - MAX_MISSED_HEARTBEATS * self._interval
        for member in [member for member, seen_at in self._last_seen.items() if seen_at < oldest]:
            del self._last_seen[member]
            self.changed.set()

    async def _announce(self, *, left: bool) -> None:
        """Publish a heartbeat, or announce that this consumer is leaving."""
        payload = json.dumps({**self._identity._asdict(), "left": left}).encode()
        outgoing = Outgoing(self._exchange, "", JSON, NO_HEADERS, payload)
        # The result is ignored, because a missed heartbeat only delays a rebalance
        await self._context.writer.publish([outgoing], deadline=time.monotonic() + self._interval)

    async def _send_reports(self) -> None:
        """Reply to the pending status requests."""
        reply_queues = self._reply_queues
        self._reply_queues = {}
        if reply_queues:
            name = f"{socket.gethostname()}-{os.getpid()}-{self._identity.id[:8]}"
            reports = self._get_reports(any(reply_queues.values()))
            body = ConsumerReport(self._exchange, name, len(self._last_seen), *reports).encode()
            outgoing = [Outgoing("", queue, JSON, NO_HEADERS, body) for queue in reply_queues]
            await self._context.writer.publish(outgoing, deadline=time.monotonic() + self._interval)

    async def join(self) -> None:
        """Start receiving the group's heartbeats."""
        seconds = self._context.settings.request_timeout_seconds
        queue = f"reliamq.member-{uuid.uuid4()}"  # this consumer's previous queue may still exist
        await await_reply(self._channel.queue_declare(queue, exclusive=True, auto_delete=True), seconds)
        await await_reply(self._channel.queue_bind(queue, self._exchange), seconds)
        consuming = self._channel.consume(
            queue, prefetch=None, on_delivery=self._handle_message, cancelled=self.changed.set
        )
        await await_reply(consuming, seconds)

    async def leave(self) -> None:
        with suppress(*CLIENT_ERRORS):
            await self._announce(left=True)


@asynccontextmanager
async def open_roster(identity: Identity, context: ConsumerContext, get_reports: ReportSource) -> AsyncIterator[Roster]:
    """Receive a group's heartbeats for the `with` block, and announce at its end that this consumer is leaving.

    The other consumers learn of this one only once `Roster.run` sends heartbeats.
    """
    async with temporary_channel(context.connection, context.settings) as channel:
        roster = Roster(identity, context, channel, get_reports)
        await roster.join()
        try:
            yield roster
        finally:
            if not isinstance(
                sys.exception(), CLIENT_ERRORS
            ):  # after a failure it reconnects, and keeps its partitions
                await roster.leave()
