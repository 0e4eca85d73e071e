"""Lets the members of a group on a topic hear of one another, so that each member knows which shares it should have.

If a member is wrong about its shares for a while, this only costs time, because the broker lets only one member at a
time receive from a share (single active consumer).

A process that asks for the status of the group sends its question the same way, and each member answers it.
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
from reliamq_rabbitmq.consuming.holdings import ANSWER_TO, Answer, Holding
from reliamq_rabbitmq.consuming.place import Place
from reliamq_rabbitmq.wire.channel import Channel, ConnectionLost, Received
from reliamq_rabbitmq.wire.connection import FAILURES, answered, short_channel
from reliamq_rabbitmq.wire.frames import Outgoing, header_table, media_type

__all__ = ["Identity", "Roster", "new_identity", "open_roster"]

logger = logging.getLogger("reliamq.rabbitmq")
BEAT_SECONDS = 1.0
"""How often a member announces itself.  In a group of more than ten it does so less often, to spare the broker."""
MEMBERS_PER_BEAT = 10
MISSED_BEATS = 4
NO_HEADERS, JSON = header_table(()), media_type("application/json")
Holdings = Callable[[], tuple[Sequence[Holding], bool]]
"""Returns what a member has of each of its shares, and whether it has postponed a message for a late retry."""


class Identity(NamedTuple):
    """Identifies a member until it leaves its group, even if it connects again.  since: Unix time when it joined."""

    since: float
    id: str


def new_identity() -> Identity:
    """Return the identity of a member that joins its group now."""
    return Identity(time.time(), str(uuid.uuid4()))


class Roster:
    """Knows the members of a group, and tells which shares belong to this member.

    me: the identity of this member.  channel: receives what the other members say.
    changed: an event that is set whenever the shares of this member may have changed.
    """

    def __init__(self, me: Identity, place: Place, channel: Channel, holdings: Holdings) -> None:
        self._me, self._place, self._channel, self._holdings = me, place, channel, holdings
        self._askers: set[str] = set()  # the queues of processes that wait for an answer
        self._exchange = members_exchange(place.topic, place.group)
        self._heard: dict[Identity, float] = {me: float("inf")}
        self._answer = asyncio.Event()
        self._unheard_beats = 0
        self._unheard_since = 0.0
        self.changed = asyncio.Event()

    def shares(self, count: int) -> frozenset[int]:
        """Return the numbers of the shares that belong to this member.  count: how many shares the group has."""
        members = sorted(self._heard)  # the one that joined first has the first share
        return frozenset(range(members.index(self._me), count, len(members)))

    def _hear(self, received: Received) -> None:
        try:
            word = json.loads(received.body)
            member, left = Identity(float(word["since"]), str(word["id"])), bool(word["left"])
        except (ValueError, KeyError, TypeError) as error:
            logger.warning("%s: a word that no member said: %r", self._exchange, error)
            return
        if ANSWER_TO in word:
            self._askers.add(str(word[ANSWER_TO]))
            self._answer.set()
            return
        if member == self._me:
            self._unheard_beats = 0
            return
        if left:
            if self._heard.pop(member, None) is not None:
                self.changed.set()
            return
        if member not in self._heard:
            self._answer.set()  # so that the new member need not wait for the next beat
            self.changed.set()
        self._heard[member] = time.monotonic()

    @property
    def unheard_seconds(self) -> float:
        """How long this member's own announcements have not come back; 0 until it has missed several.

        They go out on one connection and return on the other, which a load balancer may have put on another node.
        """
        return time.monotonic() - self._unheard_since if self._unheard_beats > MISSED_BEATS else 0.0

    @property
    def _beat(self) -> float:
        return BEAT_SECONDS * max(1.0, len(self._heard) / MEMBERS_PER_BEAT)

    async def run(self) -> None:
        """Announce this member to the others and forget silent ones.  Raises ConnectionLost when a connection ends."""
        while True:
            if not self._unheard_beats:
                self._unheard_since = time.monotonic()
            self._unheard_beats += 1

            await self._say(left=False)
            self._answer.clear()
            await self._tell_holdings()
            await wait_for_event(self._answer, self._beat)
            if await self._place.writer.is_blocked():  # the broker reads no announcements
                self._unheard_beats = 0
            else:
                self._forget_silent()
            if lost := self._channel.lost or self._place.writer.lost:
                raise ConnectionLost(f"the roster: {lost}")

    def _forget_silent(self) -> None:
        oldest = time.monotonic() - MISSED_BEATS * self._beat
        for member in [member for member, heard in self._heard.items() if heard < oldest]:
            del self._heard[member]
            self.changed.set()

    async def _say(self, *, left: bool) -> None:
        """Tell the other members that this one is there, or that it leaves."""
        word = json.dumps({**self._me._asdict(), "left": left}).encode()
        outgoing = Outgoing(self._exchange, "", JSON, NO_HEADERS, word)
        # If they miss it, they only wait longer for shares
        await self._place.writer.publish([outgoing], deadline=time.monotonic() + self._beat)

    async def _tell_holdings(self) -> None:
        """Answer the processes that have asked what this member holds."""
        askers, self._askers = self._askers, set()
        if askers:
            name = f"{socket.gethostname()}-{os.getpid()}-{self._me.id[:8]}"
            body = Answer(self._exchange, name, len(self._heard), *self._holdings()).encode()
            outgoing = [Outgoing("", queue, JSON, NO_HEADERS, body) for queue in askers]
            await self._place.writer.publish(outgoing, deadline=time.monotonic() + self._beat)

    async def join(self) -> None:
        """Begin to receive what the other members say."""
        seconds = self._place.settings.request_timeout_seconds
        queue = f"reliamq.member-{uuid.uuid4()}"  # a former queue of this member may still be there
        await answered(self._channel.queue_declare(queue, exclusive=True, auto_delete=True), seconds)
        await answered(self._channel.queue_bind(queue, self._exchange), seconds)
        hearing = self._channel.consume(queue, prefetch=None, deliver=self._hear, cancelled=self.changed.set)
        await answered(hearing, seconds)

    async def leave(self) -> None:
        with suppress(*FAILURES):
            await self._say(left=True)


@asynccontextmanager
async def open_roster(me: Identity, place: Place, holdings: Holdings) -> AsyncIterator[Roster]:
    """Let a member hear the others in its group for the `with` block, and tell them when it leaves the group.

    Only `Roster.run` tells them that it is there.  me: the member.  place: its topic, group and connections.
    """
    async with short_channel(place.connection, place.settings) as channel:
        roster = Roster(me, place, channel, holdings)
        await roster.join()
        try:
            yield roster
        finally:
            if not isinstance(sys.exception(), FAILURES):  # else it soon connects again for its shares
                await roster.leave()
