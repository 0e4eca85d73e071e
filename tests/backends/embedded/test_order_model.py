"""Order, leases and attempts of the embedded broker, with two members and in a time that the test advances.

The shared model knows what may be delivered, but not what must be delivered next.  So this test also checks that no
message is forgotten: whenever a member gets nothing, and at the end.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AsyncExitStack
from datetime import timedelta
from typing import Any, TypeVar

from hypothesis import HealthCheck, settings, strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

from reliamq.spi import Ack, Delivery, Release, Retry, Settlement, Subscription
from reliamq_embedded.backend import EmbeddedBackend
from tests.support.partition_model import Model
from tests.support.tiers import examples

from .conftest import Clock, declare, message, publish, receive, topic

T = TypeVar("T")
LEASE = 30.0
KEYS = ["a", "a", "a", "b", "b", None]
_names = itertools.count()

Fate = Callable[[Delivery], Settlement] | None


def _retry(seconds: int, *, keep_order: bool = True, counts: bool = True) -> Fate:
    return lambda delivery: Retry(
        delivery, timedelta(seconds=seconds), keep_order=keep_order, counts=counts, reason="because"
    )


FATES = st.lists(
    st.sampled_from(
        [
            None,
            Ack,
            Ack,
            Release,
            _retry(0),
            _retry(5),
            _retry(40, counts=False),
            _retry(0, keep_order=False),
            _retry(5, keep_order=False),
            _retry(40, keep_order=False, counts=False),
        ]
    ),
    min_size=5,
    max_size=5,
)
MASK = st.lists(st.booleans(), min_size=5, max_size=5)


class Broker(RuleBasedStateMachine):
    """Members come and go, crash and are slow, and the messages of a key stay in order.

    positions: the place of each message in the group's order.  last: the highest place that was given.
    seen: all deliveries, each with the number of the member that got it.
    settled: the receipts of settled deliveries, each with the number of the member.
    """

    def __init__(self) -> None:
        super().__init__()
        self.clock = Clock()
        self.runner = asyncio.Runner()
        self.stack = AsyncExitStack()
        self.model = Model()
        self.positions: dict[str, int] = {}
        self.last = 0
        self.members: dict[int, tuple[Subscription, AsyncExitStack]] = {}
        self.seen: list[tuple[int, Delivery]] = []
        self.settled: set[tuple[int, Any]] = set()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return self.runner.run(work)

    @initialize()
    def start(self) -> None:
        self.backend = EmbeddedBackend(f"memory://model-{next(_names)}", clock=self.clock)
        self.run(declare(self.backend, topic("orders", "g", "other")))
        self.publisher = self.run(self.stack.enter_async_context(self.backend.publisher()))
        for number in range(2):
            self.enter(number)

    def enter(self, number: int) -> None:
        stack = AsyncExitStack()
        context = self.backend.subscription("orders", "g", lease=timedelta(seconds=LEASE))
        self.members[number] = (self.run(stack.enter_async_context(context)), stack)

    # --- what may happen -------------------------------------------------------------------------------------------

    @rule(keys=st.lists(st.sampled_from(KEYS), min_size=1, max_size=8))
    def publish(self, keys: list[str | None]) -> None:
        messages = [message("m", key) for key in keys]
        self.run(publish(self.publisher, *messages))
        for one in messages:
            self.model.publish(one.id, one)
            self.move_to_end(one.id)

    @rule(seconds=st.sampled_from([3.0, 9.0, 18.0, 31.0]))
    def time_passes(self, seconds: float) -> None:
        self.clock.advance(seconds)

    @rule(member=st.integers(0, 1), limit=st.integers(1, 6))
    def receive(self, member: int, limit: int) -> None:
        self.model.expire(self.clock.now)
        deliveries = self.run(receive(self.members[member][0], limit))
        assert len(deliveries) <= limit
        for delivery in deliveries:
            self.check(member, delivery)
        if not deliveries:
            assert self.available() == []

    @rule(limit=st.integers(1, 4))
    def both_receive(self, limit: int) -> None:
        for member in (0, 1):
            self.receive(member, limit)

    def is_current(self, delivery: Delivery) -> bool:
        return self.model[delivery.message.id].receipt is delivery

    def deliveries(self, member: int, stale: bool) -> list[Delivery]:
        """Return the deliveries that a member has.  stale: also those that it had."""
        return [one for owner, one in self.seen if owner == member and (stale or self.is_current(one))]

    @rule(member=st.integers(0, 1), fates=FATES)
    def settle_what_is_held(self, member: int, fates: list[Fate]) -> None:
        """Settle deliveries that a member has.  It keeps those whose fate is None."""
        held = self.deliveries(member, stale=False)
        self.settle(member, [fate(delivery) for fate, delivery in zip(fates, held, strict=False) if fate])

    @rule(member=st.integers(0, 1), fates=FATES)
    def settle_late_or_twice(self, member: int, fates: list[Fate]) -> None:
        """Settle the last delivery of each message, whether the member still has it or not."""
        newest = {delivery.message.id: delivery for delivery in self.deliveries(member, stale=True)}
        self.settle(member, [fate(one) for fate, one in zip(fates, newest.values(), strict=False) if fate])

    def settle(self, member: int, settlements: list[Settlement]) -> None:
        late = self.run(self.members[member][0].settle(settlements))
        assert list(late) == self.expect_settled(member, settlements)

    @rule(member=st.integers(0, 1), stale=st.booleans(), chosen=MASK)
    def begin(self, member: int, stale: bool, chosen: list[bool]) -> None:
        deliveries = list(itertools.compress(self.deliveries(member, stale), chosen))
        held = [one for one in deliveries if self.is_current(one)]
        assert list(self.run(self.members[member][0].begin(deliveries))) == held
        for delivery in held:
            self.model.start(delivery.message.id)

    @rule(member=st.integers(0, 1), stale=st.booleans(), chosen=MASK)
    def extend(self, member: int, stale: bool, chosen: list[bool]) -> None:
        deliveries = list(itertools.compress(self.deliveries(member, stale), chosen))
        held = [one for one in deliveries if self.is_current(one)]
        assert list(self.run(self.members[member][0].extend(deliveries))) == held
        for delivery in held:
            self.model.change(delivery.message.id, until=self.clock.now + LEASE)

    @rule(member=st.integers(0, 1))
    def leave_and_come_back(self, member: int) -> None:
        self.run(self.members[member][1].aclose())
        for delivery in self.deliveries(member, stale=False):
            self.model.release(delivery.message.id)
        self.seen = [(owner, delivery) for owner, delivery in self.seen if owner != member]
        self.settled = {(owner, receipt) for owner, receipt in self.settled if owner != member}
        self.enter(member)

    # --- what must be true -----------------------------------------------------------------------------------------

    def move_to_end(self, name: str) -> None:
        """Give a message the last place in the order."""
        self.last += 1
        self.positions[name] = self.last
        self.model[name] = self.model.pop(name)

    def check(self, member: int, delivery: Delivery) -> None:
        """Check a delivery.  A message that gave way has joined its key again, at its new place."""
        name, key = delivery.message.id, delivery.message.key
        known = self.model[name]
        assert delivery.message == known.message
        assert int(delivery.position) == self.positions[name]
        assert delivery.redelivered == known.redelivered
        self.model.change(name, non_blocking=False)
        self.model.deliver(name, delivery, delivery, self.clock.now, self.clock.now + LEASE)
        self.seen.append((member, delivery))
        owners = {owner for owner, one in self.seen if one.message.key == key and self.is_current(one)}
        assert key is None or owners == {member}, "two members have one key"

    def available(self) -> list[str]:
        """Return the messages that somebody must get now, because nothing stands in their way."""
        found, now = [], self.clock.now
        busy = {known.message.key for known in self.model.values() if known.receipt is not None}
        for name, known in self.model.items():
            if known.finished or (known.non_blocking and known.due > now):
                continue
            key = known.message.key
            if known.receipt is None and known.due <= now and (key is None or key not in busy):
                found.append(name)
            busy.add(key)  # later messages of the key wait for this one
        return found

    def expect_settled(self, member: int, settlements: Sequence[Settlement]) -> list[Settlement]:
        """Tell the model of settlements, and return those that are too late."""
        late: list[Settlement] = []
        ended: list[Settlement] = []
        for settlement in settlements:
            receipt = (member, settlement.delivery.receipt)
            if self.is_current(settlement.delivery):
                ended.append(settlement)
                self.settled.add(receipt)
            elif receipt not in self.settled:
                late.append(settlement)
        # The last message comes first, because the broker releases no message that is settled in the same call
        for settlement in sorted(ended, key=lambda one: int(one.delivery.position), reverse=True):
            self.end(settlement)
        for settlement in ended:
            if self.model[settlement.delivery.message.id].non_blocking:
                self.move_to_end(settlement.delivery.message.id)
        return late

    def end(self, settlement: Settlement) -> None:
        message = settlement.delivery.message
        match settlement:
            case Ack():
                self.model.finish(message.id)
            case Release():
                self.model.release(message.id)
            case Retry(_, delay, keep_order, counts):
                due, non_blocking = self.clock.now + delay.total_seconds(), not keep_order and message.key is not None
                redelivered = self.model[message.id].redelivered
                self.model.retry(message.id, due=due, non_blocking=non_blocking, counts=counts)
                self.model.change(message.id, redelivered=redelivered)  # this broker keeps the mark after a retry

    def teardown(self) -> None:
        try:
            self.finish_all()
        finally:
            for _, stack in self.members.values():
                self.run(stack.aclose())
            self.run(self.stack.aclose())
            self.runner.close()

    def finish_all(self) -> None:
        """Finish all messages, in rounds, because some of them wait for their time or for others."""
        for _ in range(200):
            if all(known.finished for known in self.model.values()):
                return
            self.clock.advance(50)
            self.receive(0, 100)
            self.settle(0, [Ack(delivery) for delivery in self.deliveries(0, stale=False)])
        raise AssertionError("some messages were never delivered again")


TestTheBrokerKeepsOrderLeasesAndAttempts = Broker.TestCase
TestTheBrokerKeepsOrderLeasesAndAttempts.settings = settings(
    max_examples=examples(50), stateful_step_count=60, deadline=None, suppress_health_check=list(HealthCheck)
)
