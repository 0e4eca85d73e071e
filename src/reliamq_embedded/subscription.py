"""One consumer's subscription to a topic.

The module `claims` selects and leases its messages, and `settlement` settles them.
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
from reliamq_embedded.claims import Budget, Claimed, Member, claim, seconds_until_ready
from reliamq_embedded.database import Database
from reliamq_embedded.errors import StoreFailure
from reliamq_embedded.rows import MAX_MESSAGE_BYTES, message_of, number_in_topic
from reliamq_embedded.settlement import BEGIN, EXTEND, Receipt, settle, update_owned
from reliamq_embedded.storage import redeclare

__all__ = ["EmbeddedSubscription", "join"]

JOIN = """
    UPDATE group_
    SET members = members + 1
    WHERE name = :group AND topic_id = (SELECT id FROM topic WHERE name = :topic)
    RETURNING id, members
"""

CLOCK_CHECK_SECONDS = 1.0
"""The longest sleep before a due time, which is on a clock that can step."""
EMPTY_CLAIM_DELAY_SECONDS = 0.005  # between claims that find only keys leased to other consumers
REMEMBERED_RECEIPTS = 100  # so that a repeated settlement is not reported as too late


async def join(database: Database, topic: str, group: str) -> Member:
    """Add a consumer to a group. Raises `BrokerUnavailable` if the group is not declared."""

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
    """The `reliamq.spi.Subscription` of the embedded broker. Call `leave` when done."""

    _allows_long_waits = True  # see `reliamq.runtime.long_waits`

    def __init__(self, database: Database, topic: str, group: str, member: Member, lease: timedelta) -> None:
        self.lease_seconds = lease.total_seconds()
        self._database = database
        self._topic = topic
        self._group = group
        self._member = member

        self._receiving_until = time.monotonic()
        self._last_claim = 0
        self._last_claim_was_full = False
        self._polled_at = 0.0

        # Two generations of recently settled receipts
        self._settled: set[Receipt] = set()
        self._settled_before: set[Receipt] = set()

    def idle_seconds(self) -> float:
        """Return for how long `receive` has not been called."""
        return max(0.0, time.monotonic() - self._receiving_until)

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        """Lease up to `limit` messages, waiting for the first; see `reliamq.spi.Subscription.receive`."""
        deadline = time.monotonic() + wait.total_seconds()
        self._receiving_until = deadline
        try:
            return await self._receive_until(deadline, limit, max_bytes) if limit > 0 else ()
        finally:
            self._receiving_until = time.monotonic()

    async def _receive_until(self, deadline: float, limit: int, max_bytes: int) -> Sequence[Delivery]:
        while True:
            with self._database.watch(self._member) as wakeup:
                # Unless there is a backlog, poll first, which needs no write lock
                idle_for = 0.0 if self._last_claim_was_full else await self._poll()
                if idle_for == 0.0:
                    deliveries = await self._claim(limit, max_bytes)
                    self._last_claim_was_full = len(deliveries) == limit
                    if deliveries:
                        return deliveries
                    idle_for = EMPTY_CLAIM_DELAY_SECONDS

                left = deadline - time.monotonic()
                if left <= 0:
                    return ()

                # Safe to cancel, because nothing is leased at this point
                timeout = left if idle_for is None else min(left, idle_for, CLOCK_CHECK_SECONDS)
                await asyncio.wait((wakeup,), timeout=timeout)

    async def _poll(self) -> float | None:
        """Return the result of `seconds_until_ready`, after correcting retries if the clock has stepped back."""
        now = self._database.clock()
        if now < self._polled_at:
            await self._database.write(lambda connection: correct_retries(connection, self._member.group, now))
        self._polled_at = now

        return await self._database.read(
            lambda connection: seconds_until_ready(connection, self._member, self._database.clock())
        )

    async def _claim(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        number = 0

        def job(connection: sqlite3.Connection, *, read_log: bool = True) -> Claimed | None:
            nonlocal number
            now = self._database.clock()
            budget = Budget(limit, min(max_bytes, MAX_MESSAGE_BYTES))
            until = now + self.lease_seconds
            claimed = claim(
                connection, self._member, budget, now=now, until=until, previous=self._last_claim, read_log=read_log
            )
            number = 0 if claimed is None else claimed[0]
            return claimed

        try:
            claimed = await self._run_claim(job)
        except anyio.get_cancelled_exc_class(), BrokerUnavailable:
            # The claim may still commit, but its deliveries will never be returned, so release them right after it.
            # Otherwise this consumer would appear to own them, and receive later messages of their keys first (C3).
            self._database.write_later(
                lambda connection: release_owner(connection, self._member.group, self._member.owner, number),
                wakes=frozenset({self._topic}),
            )
            raise

        self._last_claim = number
        if claimed is None:
            await redeclare(self._database, self._topic, self._group)
            self._member = await join(self._database, self._topic, self._group)
            return ()
        return [self._delivery(number, row) for row in claimed[1]]

    async def _run_claim(self, job: Callable[..., Claimed | None]) -> Claimed | None:
        """Run a claim. If the file is full, claim only messages that need no additional space."""
        try:
            return await self._database.write(job, durable=False)  # a power failure ends the deliveries anyway
        except StoreFailure as failure:
            if failure.reason is not RejectionReason.STORAGE_FULL:
                raise

            # A new message needs a delivery row, while one that was set aside or returned already has it
            claimed = await self._database.write(partial(job, read_log=False))
            if claimed is not None and not claimed[1]:
                raise  # nothing can be claimed, so report the full file
            return claimed

    def _delivery(self, number: int, row: Sequence[Any]) -> Delivery:
        position, failures, crashes, handed_out, *columns = row
        message = message_of(self._topic, columns)
        if message.only_group is not None and message.only_group != self._group:
            # The row was stored for another group, and a replay with the same id reuses it for this one
            message = replace(message, only_group=self._group)

        receipt = (position, number)
        shown_position = str(number_in_topic(position))
        return Delivery(message, self._group, shown_position, receipt, failures, crashes, redelivered=bool(handed_out))

    @property
    def withholds(self) -> bool:
        """Always False, because this consumer never has to release messages before it can receive others."""
        return False

    def may_start(self, delivery: Delivery) -> bool:
        """Return True, because a delivery belongs to this consumer until its lease expires."""
        return True  # `extend` detects an expired lease

    async def begin(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        """Record that the handlers of these deliveries are starting; see `reliamq.spi.Subscription.begin`."""
        return await self._update_owned(BEGIN, deliveries)

    async def extend(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        """Renew the leases of deliveries; see `reliamq.spi.Subscription.extend`."""
        return await self._update_owned(EXTEND, deliveries)

    async def _update_owned(self, statement: str, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        if not deliveries:
            return ()
        receipts = [receipt_of(delivery) for delivery in deliveries]

        def job(connection: sqlite3.Connection) -> set[Receipt]:
            return update_owned(
                connection, statement, self._member.group, receipts, self._database.clock() + self.lease_seconds
            )

        owned = await self._database.write(job)
        return [delivery for delivery in deliveries if receipt_of(delivery) in owned]

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        """Settle deliveries in one transaction; see `reliamq.spi.Subscription.settle`."""
        if not settlements:
            return ()
        pairs = [(receipt_of(settlement.delivery), settlement) for settlement in settlements]
        wakes: set[str] = set()

        def job(connection: sqlite3.Connection) -> set[Receipt]:
            owned, may_unblock = settle(connection, self._member.group, pairs, self._database.clock())
            if may_unblock:
                wakes.add(self._topic)
            return owned

        # A cancellation does not stop the transaction, which settles all deliveries together
        owned = await self._database.write(
            job,
            wakes=wakes,
            # Losing an acknowledgement in a power failure only causes a redelivery, which is deduplicated by id.
            # Retry delays and attempt counts must not be lost.
            durable=any(isinstance(settlement, Retry) for settlement in settlements),
        )

        if len(self._settled) > REMEMBERED_RECEIPTS:
            self._settled_before = self._settled
            self._settled = set()
        self._settled |= owned

        known = self._settled, self._settled_before
        return [settlement for receipt, settlement in pairs if not any(receipt in receipts for receipts in known)]

    async def leave(self) -> None:
        """Release all deliveries of this consumer, so that other consumers can receive them at once (C8)."""
        await self._database.write(
            lambda connection: release_owner(connection, self._member.group, self._member.owner),
            wakes=frozenset({self._topic}),
        )
