"""A worker's handler tasks keep each key's order through retries, without delaying other keys (C3, C6).

These tests cover the order in which a worker runs handlers, so their broker is a minimal model without faults.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime

from hypothesis import given, settings, strategies as st

from reliamq.consuming.in_flight import InFlight
from reliamq.consuming.keyed_queue import KeyedQueue
from reliamq.spi import Delivery, Message
from tests.support.tiers import examples

keys = st.one_of(st.none(), st.binary(max_size=3))


def in_flight(key: bytes | None, number: int, receipt: int = 0) -> InFlight:
    message = Message("t", b"", f"id-{number}", "T", "tests", datetime.now(UTC), key=key)
    return InFlight(Delivery(message, "g", str(number), receipt))


def number_of(entry: InFlight) -> int:
    return int(entry.delivery.position)


def backlog_of(chosen: Sequence[bytes | None]) -> KeyedQueue:
    backlog = KeyedQueue()
    for number, key in enumerate(chosen):
        backlog.add(in_flight(key, number))
    return backlog


@given(chosen=st.lists(keys, max_size=40), tasks=st.integers(1, 5), generator=st.randoms(use_true_random=True))
def test_a_key_runs_in_one_task_at_a_time_and_no_task_idles_while_a_key_is_ready(
    chosen: Sequence[bytes | None], tasks: int, generator: random.Random
) -> None:
    backlog = backlog_of(chosen)
    running = list[InFlight]()
    ran = list[int]()
    while len(ran) < len(chosen):
        while len(running) < tasks and (taken := backlog.take(0.0)) is not None:
            running.append(taken)
        busy = [entry.delivery.message.key for entry in running if entry.delivery.message.key is not None]
        assert len(busy) == len(set(busy)), "a key ran in two tasks"
        waiting = set(range(len(chosen))) - {*map(number_of, running), *ran}
        assert len(running) == tasks or all(chosen[number] in busy for number in waiting), "a task idled"
        done = running.pop(generator.randrange(len(running)))
        backlog.finish(done.delivery.message.key)
        ran.append(number_of(done))

    for key in {key for key in chosen if key is not None}:
        numbers = [number for number in ran if chosen[number] == key]
        assert numbers == sorted(numbers)
    assert backlog.take(0.0) is None


@given(chosen=st.lists(keys, max_size=40), started=st.integers(0, 5))
def test_clearing_removes_every_delivery_that_has_not_started(chosen: Sequence[bytes | None], started: int) -> None:
    backlog = backlog_of(chosen)
    running = [taken for _ in range(started) if (taken := backlog.take(0.0)) is not None]

    left = backlog.clear()

    assert sorted(map(number_of, (*running, *left))) == list(range(len(chosen)))
    for entry in running:
        backlog.finish(entry.delivery.message.key)
    assert backlog.take(0.0) is None


@given(chosen=st.lists(keys, min_size=1, max_size=40))
def test_deliveries_behind_a_stuck_message_can_be_removed(chosen: Sequence[bytes | None]) -> None:
    backlog = backlog_of(chosen)
    stuck = backlog.take(1.0)
    _ = backlog.take(5.0)
    assert stuck is not None

    taken = backlog.take_behind_stuck(before=2.0)

    key = stuck.delivery.message.key
    assert list(map(number_of, taken)) == [n for n, other in enumerate(chosen) if other == key and key is not None][1:]


Receipt = tuple[bytes, int, int]  # the key, the message's number in it, and the number of the call that received it


@dataclass
class Broker:
    """A broker that keeps the order of each key. `held` has the deliveries that the worker can still settle."""

    queues: dict[bytes, list[int]]
    held: set[Receipt] = field(default_factory=set)
    receives: int = 0

    def receive(self, limit: int) -> list[Receipt]:
        self.receives += 1
        taken = [(key, number, self.receives) for key, queue in self.queues.items() for number in queue][:limit]
        for key, number, _ in taken:
            self.queues[key].remove(number)
        self.held.update(taken)
        return taken

    def requeue(self, receipt: Receipt) -> None:
        """Put a message and the later ones of its key back in their places, unless the worker has lost it (C12)."""
        if receipt in self.held:
            for other in [other for other in self.held if other[0] == receipt[0] and other[1] >= receipt[1]]:
                self.held.remove(other)
                self.queues[receipt[0]] = sorted([*self.queues[receipt[0]], other[1]])


class Worker:
    """A worker with two tasks. Its settlements reach the broker later."""

    def __init__(self, broker: Broker, failing: set[tuple[bytes, int]]) -> None:
        self.broker = broker
        self.failing = failing
        self.backlog = KeyedQueue()
        self.running: list[InFlight] = []
        self.settlements: list[tuple[str, Receipt]] = []
        self.arriving: list[Receipt] | None = None
        self.done: dict[bytes, list[int]] = {key: [] for key in broker.queues}

    def receive(self, limit: int) -> None:
        """Ask the broker for messages, unless it must first get others back."""
        if self.arriving is None and all(kind == "ack" for kind, _ in self.settlements):
            self.backlog.unblock_keys()
            self.arriving = self.broker.receive(limit)

    def arrive(self) -> None:
        """Receive the broker's reply, some time after the request."""
        for receipt in self.arriving or ():
            delivered = in_flight(receipt[0], receipt[1], receipt)  # type: ignore[arg-type]  # a receipt may be anything
            if self.backlog.is_blocked(delivered):
                self.settlements.append(("release", receipt))
            else:
                self.backlog.add(delivered)
        self.arriving = None

    def settle(self) -> None:
        """Let the next settlement reach the broker."""
        if self.settlements:
            kind, receipt = self.settlements.pop(0)
            if kind == "ack":
                self.broker.held.discard(receipt)
            else:
                self.broker.requeue(receipt)

    def start(self) -> None:
        """Let a free task start the next handler."""
        if len(self.running) < 2 and (taken := self.backlog.take(0.0)) is not None:
            self.running.append(taken)

    def end(self, index: int) -> None:
        """Let a handler return or fail."""
        if not self.running:
            return
        receipt: Receipt = self.running.pop(index % len(self.running)).delivery.receipt  # type: ignore[assignment]
        key, number, _ = receipt
        if (key, number) in self.failing:
            self.failing.discard((key, number))
            self.settlements += [("retry", receipt)]
            self.settlements += [("release", left.delivery.receipt) for left in self.backlog.take_back(key)]  # type: ignore[misc]
        else:
            assert number <= len(self.done[key]), "ran before an earlier message of its key was finished"
            if number == len(self.done[key]):  # otherwise the inbox would skip this duplicate
                self.done[key].append(number)
            self.settlements.append(("ack", receipt))
        self.backlog.finish(key)


@given(
    sizes=st.lists(st.integers(1, 6), min_size=1, max_size=3),
    fails=st.sets(st.tuples(st.integers(0, 2), st.integers(0, 5))),
    generator=st.randoms(use_true_random=True),
)
@settings(deadline=None, max_examples=examples(250))
def test_each_key_stays_in_order_through_failures_expired_leases_and_late_settlements(
    sizes: list[int], fails: set[tuple[int, int]], generator: random.Random
) -> None:
    broker = Broker({bytes([key]): list(range(size)) for key, size in enumerate(sizes)})
    worker = Worker(broker, {(bytes([key]), number) for key, number in fails})
    for step in range(4_000):
        if not broker.held and not any(broker.queues.values()):
            break
        kinds = ["receive", "arrive", "start", "end", "settle", "expire"]
        action = generator.choices(kinds, [4, 4, 6, 6, 4, 1 if step < 200 else 0])[0]
        if action == "receive":
            worker.receive(generator.randint(1, 8))
        elif action == "expire" and broker.held:
            broker.requeue(generator.choice(sorted(broker.held)))
        elif action == "end":
            worker.end(generator.randint(0, 1))
        elif action in ("arrive", "start", "settle"):
            getattr(worker, action)()

    assert worker.done == {bytes([key]): list(range(size)) for key, size in enumerate(sizes)}
