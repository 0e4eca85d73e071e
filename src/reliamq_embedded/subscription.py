"""Receives messages as one member of a group.

The module `claiming` chooses the messages that the member gets, and `settling` ends their deliveries.
"""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any

import anyio

from reliamq.parts.shares import receipt_of
from reliamq.spi import BrokerUnavailable, Delivery, RejectionReason, Retry, Settlement
from reliamq_embedded.chains import correct_retries, release_owner
from reliamq_embedded.claiming import Member, Taken, Wanted, claim, look
from reliamq_embedded.database import Database
from reliamq_embedded.errors import StoreFailure
from reliamq_embedded.rows import LARGEST_MESSAGE, message_of, number_in_topic
from reliamq_embedded.settling import BEGIN, EXTEND, Receipt, keep, settle
from reliamq_embedded.storage import redeclare

__all__ = ["EmbeddedSubscription", "join"]

JOIN = """
UPDATE group_ SET members = members + 1
WHERE name = :group AND topic_id = (SELECT id FROM topic WHERE name = :topic)
RETURNING id, members"""

PAUSE = 0.005  # seconds between two readings of a log in which every key is somebody else's
REMEMBERED = 10_000  # receipts, so that settling twice is not reported as too late


async def join(database: Database, topic: str, group: str) -> Member:
    """Add a member to a declared group.  Raises BrokerUnavailable if the group is not declared."""

    def job(connection: sqlite3.Connection) -> Sequence[int] | None:
        row: Sequence[int] | None = connection.execute(JOIN, {"topic": topic, "group": group}).fetchone()
        if row is not None:
            correct_retries(connection, row[0], database.clock())
        return row

    row = await database.write(job)
    if row is None:
        raise BrokerUnavailable(
            database.location.url, f"topic '{topic}' has no group '{group}'; declare it before subscribing"
        )
    return Member(row[0], row[1], topic, group)


class EmbeddedSubscription:
    """Receives messages as one member; see `reliamq.spi.Subscription`.  Call `leave` at the end."""

    def __init__(self, database: Database, topic: str, group: str, member: Member, lease: timedelta) -> None:
        self.lease_seconds = lease.total_seconds()
        self._database, self._topic, self._group, self._member = database, topic, group, member
        self._flowing = False
        self._looked_at = 0.0
        self._settled: set[Receipt] = set()
        self._settled_before: set[Receipt] = set()

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        """Take deliveries, and wait for the first one; see `reliamq.spi.Subscription.receive`."""
        deadline = time.monotonic() + wait.total_seconds()
        if limit <= 0:
            return ()
        while True:
            with self._database.news(self._topic) as news:
                idle_for = 0.0 if self._flowing else await self._look()
                if idle_for == 0.0:
                    taken = await self._claim(limit, max_bytes)
                    self._flowing = len(taken) == limit  # else it looks first, which takes no write lock
                    if taken:
                        return taken
                    idle_for = PAUSE
                left = deadline - time.monotonic()
                if left <= 0:
                    return ()
                # Cancelled here: nothing was taken
                await asyncio.wait((news,), timeout=left if idle_for is None else min(left, idle_for))

    async def _look(self) -> float | None:
        """Return the seconds until there may be messages.  None: none will come until somebody publishes or settles."""
        now = self._database.clock()
        if now < self._looked_at:  # the clock was set back
            await self._database.write(lambda connection: correct_retries(connection, self._member.group, now))
        self._looked_at = now
        return await self._database.read(lambda connection: look(connection, self._member, self._database.clock()))

    async def _claim(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        number = 0

        def job(connection: sqlite3.Connection, *, read_on: bool = True) -> Taken | None:
            nonlocal number
            now, wanted = self._database.clock(), Wanted(limit, min(max_bytes, LARGEST_MESSAGE))
            until = now + self.lease_seconds
            taken = claim(connection, self._member, wanted, now=now, until=until, read_on=read_on)
            number = 0 if taken is None else taken[0]
            return taken

        try:
            taken = await self._run_claim(job)
        except (anyio.get_cancelled_exc_class(), BrokerUnavailable):
            # Nobody will see the deliveries that were, perhaps, claimed: release them right after the claim.  Until
            # their lease ended, this member would seem to have them, and get later messages of their keys first (C3).
            self._database.write_later(
                lambda connection: release_owner(connection, self._member.group, self._member.owner, number),
                wakes=frozenset({self._topic}),
            )
            raise
        if taken is None:
            await redeclare(self._database, self._topic)
            self._member = await join(self._database, self._topic, self._group)
            return ()
        return [self._delivery(number, row) for row in taken[1]]

    async def _run_claim(self, job: Callable[..., Taken | None]) -> Taken | None:
        """Run `job`, which leases messages; if the file is full, let it lease only those that need no more space."""
        try:
            return await self._database.write(job, must_last=False)  # after a power cut nobody has the deliveries
        except StoreFailure as failure:
            if failure.reason is not RejectionReason.STORAGE_FULL:
                raise
            # New messages need a row each; those that were set aside or came back have one
            taken = await self._database.write(partial(job, read_on=False))
            if taken is not None and not taken[1]:
                raise  # so that somebody notices the full file
            return taken

    def _delivery(self, number: int, row: Sequence[Any]) -> Delivery:
        position, failures, crashes, handed_out, *columns = row
        message = message_of(self._topic, columns)
        if message.only_group is not None and message.only_group != self._group:
            # stored once for another group, and replayed to this one by its id
            message = replace(message, only_group=self._group)
        receipt, place = (position, number), str(number_in_topic(position))
        return Delivery(message, self._group, place, receipt, failures, crashes, redelivered=bool(handed_out))

    @property
    def withholds(self) -> bool:
        """Always False: no message has to wait until this member gives other messages back."""
        return False

    def may_start(self, delivery: Delivery) -> bool:
        """Return True, because a delivery belongs to this member until its lease ends."""
        return True  # `extend` notices the end of a lease

    async def begin(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        """Store that the handlers of these deliveries start; see `reliamq.spi.Subscription.begin`."""
        return await self._keep(BEGIN, deliveries)

    async def extend(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        """Renew the leases of deliveries; see `reliamq.spi.Subscription.extend`."""
        return await self._keep(EXTEND, deliveries)

    async def _keep(self, change: str, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        if not deliveries:
            return ()
        receipts = [receipt_of(delivery) for delivery in deliveries]

        def job(connection: sqlite3.Connection) -> set[Receipt]:
            return keep(connection, change, self._member.group, receipts, self._database.clock() + self.lease_seconds)

        owned = await self._database.write(job)
        return [delivery for delivery in deliveries if receipt_of(delivery) in owned]

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        """End deliveries in one transaction; see `reliamq.spi.Subscription.settle`."""
        if not settlements:
            return ()
        pairs = [(receipt_of(settlement.delivery), settlement) for settlement in settlements]
        wakes: set[str] = set()

        def job(connection: sqlite3.Connection) -> set[Receipt]:
            owned, frees = settle(connection, self._member.group, pairs, self._database.clock())
            if frees:
                wakes.add(self._topic)
            return owned

        # Cancelled here: all of them are settled, and remembered as such when they are settled again
        owned = await self._database.write(
            job,
            wakes=wakes,
            # A power cut may bring acknowledged messages back, which are known by their ids; it must not take delays
            # and attempts away
            must_last=any(isinstance(settlement, Retry) for settlement in settlements),
        )
        if len(self._settled) > REMEMBERED:
            self._settled_before, self._settled = self._settled, set()
        self._settled |= owned
        known = self._settled, self._settled_before
        return [settlement for receipt, settlement in pairs if not any(receipt in receipts for receipts in known)]

    async def leave(self) -> None:
        """Release all deliveries of this member, so that other members can get them at once (C8)."""
        await self._database.write(
            lambda connection: release_owner(connection, self._member.group, self._member.owner),
            wakes=frozenset({self._topic}),
        )
