"""Order, leases and attempts of the embedded broker, with two consumers and a clock that the test advances.

The shared model knows what may be delivered, but not what must be delivered next. So this test also checks that no
message is forgotten: whenever a consumer gets nothing, and at the end.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AsyncExitStack
from datetime import timedelta
from typing import Any

import pytest
from hypothesis import HealthCheck, settings, strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from reliamq.spi import Ack, Delivery, Release, Retry, Settlement, Subscription
from reliamq_embedded.backend import EmbeddedBackend
from tests.support.partition_model import Model
from tests.support.tiers import examples, full

from .conftest import Clock, declare, message, publish, receive, topic

LEASE = 30.0
KEYS = ["a", "a", "a", "b", "b", None]
_names = itertools.count()

Action = Callable[[Delivery], Settlement] | None


def _retry(seconds: int, *, keep_order: bool = True, counts: bool = True) -> Action:
    return lambda delivery: Retry(
        delivery, timedelta(seconds=seconds), keep_order=keep_order, counts=counts, reason="because"
    )


ACTIONS = st.lists(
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
    """Consumers join, leave and stall, and the messages of a key stay in order.

    Attributes:
        positions: The position of each message in the group's order.
        last: The highest position.
        seen: All deliveries, each with the number of its consumer.
        settled: The receipts of settled deliveries, each with the number of its consumer.
    """

    def __init__(self) -> None:
        super().__init__()
        self.clock = Clock()
        self.runner = asyncio.Runner()
        self.stack = AsyncExitStack()
        self.model = Model()
        self.positions: dict[str, int] = {}
        self.last = 0
        self.consumers: dict[int, tuple[Subscription, AsyncExitStack]] = {}
        self.seen: list[tuple[int, Delivery]] = []
        self.settled: set[tuple[int, Any]] = set()

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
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
        self.consumers[number] = (self.run(stack.enter_async_context(context)), stack)

    # --- events ----------------------------------------------------------------------------------------------------

    @rule(keys=st.lists(st.sampled_from(KEYS), min_size=1, max_size=8))
    def publish(self, keys: list[str | None]) -> None:
        messages = [message("m", key) for key in keys]
        self.run(publish(self.publisher, *messages))
        for sent in messages:
            self.model.publish(sent.id, sent)
            self.move_to_end(sent.id)

    @rule(seconds=st.sampled_from([3.0, 9.0, 18.0, 31.0]))
    def time_passes(self, seconds: float) -> None:
        self.clock.advance(seconds)

    @rule(consumer=st.integers(0, 1), limit=st.integers(1, 6))
    def receive(self, consumer: int, limit: int) -> None:
        self.model.expire(self.clock.now)
        deliveries = self.run(receive(self.consumers[consumer][0], limit))
        assert len(deliveries) <= limit
        for delivery in deliveries:
            self.check(consumer, delivery)
        if not deliveries:
            assert self.available() == []

    @rule(limit=st.integers(1, 4))
    def both_receive(self, limit: int) -> None:
        for consumer in (0, 1):
            self.receive(consumer, limit)

    def is_current(self, delivery: Delivery) -> bool:
        return self.model[delivery.message.id].receipt is delivery

    def deliveries(self, consumer: int, stale: bool) -> list[Delivery]:
        """Return the deliveries that a consumer holds, and with `stale` also its earlier ones."""
        return [delivery for owner, delivery in self.seen if owner == consumer and (stale or self.is_current(delivery))]

    @rule(consumer=st.integers(0, 1), actions=ACTIONS)
    def settle_current_deliveries(self, consumer: int, actions: list[Action]) -> None:
        """Settle deliveries that a consumer has. It keeps those whose action is None."""
        held = self.deliveries(consumer, stale=False)
        self.settle(consumer, [action(delivery) for action, delivery in zip(actions, held, strict=False) if action])

    @rule(consumer=st.integers(0, 1), actions=ACTIONS)
    def settle_late_or_twice(self, consumer: int, actions: list[Action]) -> None:
        """Settle the last delivery of each message, whether the consumer still has it or not."""
        newest = {delivery.message.id: delivery for delivery in self.deliveries(consumer, stale=True)}
        self.settle(
            consumer, [action(delivery) for action, delivery in zip(actions, newest.values(), strict=False) if action]
        )

    def settle(self, consumer: int, settlements: list[Settlement]) -> None:
        late = self.run(self.consumers[consumer][0].settle(settlements))
        assert list(late) == self.expect_settled(consumer, settlements)

    @rule(consumer=st.integers(0, 1), stale=st.booleans(), chosen=MASK)
    def begin(self, consumer: int, stale: bool, chosen: list[bool]) -> None:
        deliveries = list(itertools.compress(self.deliveries(consumer, stale), chosen))
        held = [delivery for delivery in deliveries if self.is_current(delivery)]
        assert list(self.run(self.consumers[consumer][0].begin(deliveries))) == held
        for delivery in held:
            self.model.start(delivery.message.id)

    @rule(consumer=st.integers(0, 1), stale=st.booleans(), chosen=MASK)
    def extend(self, consumer: int, stale: bool, chosen: list[bool]) -> None:
        deliveries = list(itertools.compress(self.deliveries(consumer, stale), chosen))
        held = [delivery for delivery in deliveries if self.is_current(delivery)]
        assert list(self.run(self.consumers[consumer][0].extend(deliveries))) == held
        for delivery in held:
            self.model.change(delivery.message.id, until=self.clock.now + LEASE)

    @rule(consumer=st.integers(0, 1))
    def rejoin(self, consumer: int) -> None:
        self.run(self.consumers[consumer][1].aclose())
        for delivery in self.deliveries(consumer, stale=False):
            self.model.release(delivery.message.id)
        self.seen = [(owner, delivery) for owner, delivery in self.seen if owner != consumer]
        self.settled = {(owner, receipt) for owner, receipt in self.settled if owner != consumer}
        self.enter(consumer)

    # --- invariants ------------------------------------------------------------------------------------------------

    def move_to_end(self, name: str) -> None:
        """Give a message the last place in the order."""
        self.last += 1
        self.positions[name] = self.last
        self.model[name] = self.model.pop(name)

    def check(self, consumer: int, delivery: Delivery) -> None:
        """Check a delivery. A non-blocking retry has rejoined its key at its new position."""
        name = delivery.message.id
        key = delivery.message.key
        state = self.model[name]
        assert delivery.message == state.message
        assert int(delivery.position) == self.positions[name]
        assert delivery.redelivered == state.redelivered
        self.model.change(name, non_blocking=False)
        self.model.deliver(name, delivery, delivery, self.clock.now, self.clock.now + LEASE)
        self.seen.append((consumer, delivery))
        owners = {owner for owner, other in self.seen if other.message.key == key and self.is_current(other)}
        assert key is None or owners == {consumer}, "two consumers have one key"

    def available(self) -> list[str]:
        """Return the messages that must be delivered now, because nothing blocks them."""
        found = []
        now = self.clock.now
        busy = {state.message.key for state in self.model.values() if state.receipt is not None}
        for name, state in self.model.items():
            if state.finished or (state.non_blocking and state.due > now):
                continue
            key = state.message.key
            if state.receipt is None and state.due <= now and (key is None or key not in busy):
                found.append(name)
            busy.add(key)  # later messages of the key wait for this one
        return found

    def expect_settled(self, consumer: int, settlements: Sequence[Settlement]) -> list[Settlement]:
        """Apply settlements to the model, and return those that are too late."""
        late: list[Settlement] = []
        ended: list[Settlement] = []
        for settlement in settlements:
            receipt = (consumer, settlement.delivery.receipt)
            if self.is_current(settlement.delivery):
                ended.append(settlement)
                self.settled.add(receipt)
            elif receipt not in self.settled:
                late.append(settlement)
        # The last message comes first, because the broker releases no message that is settled in the same call
        for settlement in sorted(ended, key=lambda settlement: int(settlement.delivery.position), reverse=True):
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
                due = self.clock.now + delay.total_seconds()
                non_blocking = not keep_order and message.key is not None
                redelivered = self.model[message.id].redelivered
                self.model.retry(message.id, due=due, non_blocking=non_blocking, counts=counts)
                self.model.change(message.id, redelivered=redelivered)  # this broker keeps the flag after a retry

    def teardown(self) -> None:
        try:
            self.finish_all()
        finally:
            for _, stack in self.consumers.values():
                self.run(stack.aclose())
            self.run(self.stack.aclose())
            self.runner.close()

    def finish_all(self) -> None:
        """Finish all messages, in rounds, because some of them are delayed or blocked."""
        for _ in range(200):
            if all(state.finished for state in self.model.values()):
                return
            self.clock.advance(50)
            self.receive(0, 100)
            self.settle(0, [Ack(delivery) for delivery in self.deliveries(0, stale=False)])
        raise AssertionError("some messages were never delivered again")


@pytest.mark.hypothesis
@pytest.mark.parametrize("count", [15, *full(50)])
def test_the_broker_keeps_order_leases_and_attempts(count: int) -> None:
    limits = settings(max_examples=examples(count), stateful_step_count=60, suppress_health_check=list(HealthCheck))
    run_state_machine_as_test(Broker, settings=limits)
