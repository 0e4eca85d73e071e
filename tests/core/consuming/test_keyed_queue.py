"""The lanes of a worker keep a key's order through retries, and never delay another key for it (C3, C6).

This is about the order in which a worker runs handlers, not about what a broker delivers.  So the broker here is a
simple one that is always right, and these tests do without the model that those of the brokers share.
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


def held(key: bytes | None, number: int, receipt: int = 0) -> InFlight:
    message = Message("t", b"", f"id-{number}", "T", "tests", datetime.now(UTC), key=key)
    return InFlight(Delivery(message, "g", str(number), receipt))


def number_of(one: InFlight) -> int:
    return int(one.delivery.position)


def backlog_of(chosen: Sequence[bytes | None]) -> KeyedQueue:
    backlog = KeyedQueue()
    for number, key in enumerate(chosen):
        backlog.add(held(key, number))
    return backlog


@given(chosen=st.lists(keys, max_size=40), lanes=st.integers(1, 5), lots=st.randoms(use_true_random=True))
def test_a_key_is_in_one_lane_at_a_time_and_no_lane_idles_while_a_key_is_ready(
    chosen: Sequence[bytes | None], lanes: int, lots: random.Random
) -> None:
    backlog, running, ran = backlog_of(chosen), list[InFlight](), list[int]()
    while len(ran) < len(chosen):
        while len(running) < lanes and (taken := backlog.take(0.0)) is not None:
            running.append(taken)
        busy = [one.delivery.message.key for one in running if one.delivery.message.key is not None]
        assert len(busy) == len(set(busy)), "a key ran in two lanes"
        waiting = set(range(len(chosen))) - {*map(number_of, running), *ran}
        assert len(running) == lanes or all(chosen[number] in busy for number in waiting), "a lane idled"
        done = running.pop(lots.randrange(len(running)))
        backlog.finish(done.delivery.message.key)
        ran.append(number_of(done))

    for key in {key for key in chosen if key is not None}:
        numbers = [number for number in ran if chosen[number] == key]
        assert numbers == sorted(numbers)
    assert backlog.take(0.0) is None


@given(chosen=st.lists(keys, max_size=40), started=st.integers(0, 5))
def test_clearing_takes_out_all_that_has_not_started(chosen: Sequence[bytes | None], started: int) -> None:
    backlog = backlog_of(chosen)
    running = [taken for _ in range(started) if (taken := backlog.take(0.0)) is not None]

    left = backlog.clear()

    assert sorted(map(number_of, (*running, *left))) == list(range(len(chosen)))
    for one in running:
        backlog.finish(one.delivery.message.key)
    assert backlog.take(0.0) is None


@given(chosen=st.lists(keys, min_size=1, max_size=40))
def test_what_waits_behind_a_stuck_message_of_its_key_can_be_taken_out(chosen: Sequence[bytes | None]) -> None:
    backlog = backlog_of(chosen)
    stuck, _ = backlog.take(1.0), backlog.take(5.0)
    assert stuck is not None

    taken = backlog.take_behind_stuck(before=2.0)

    key = stuck.delivery.message.key
    assert list(map(number_of, taken)) == [n for n, other in enumerate(chosen) if other == key and key is not None][1:]


Receipt = tuple[bytes, int, int]  # the key, the message's number in it, and the number of the call that received it


@dataclass
class Broker:
    """A broker that keeps the order of each key.  held: the deliveries that the worker can still settle."""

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

    def give_back(self, one: Receipt) -> None:
        """Put a message and the later ones of its key back in their places, unless the worker has lost it (C12)."""
        if one in self.held:
            for other in [other for other in self.held if other[0] == one[0] and other[1] >= one[1]]:
                self.held.remove(other)
                self.queues[one[0]] = sorted([*self.queues[one[0]], other[1]])


class Worker:
    """A worker with two lanes.  Its settlements reach the broker later."""

    def __init__(self, broker: Broker, failing: set[tuple[bytes, int]]) -> None:
        self.broker, self.failing, self.backlog = broker, failing, KeyedQueue()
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
        """Receive the broker's answer, some time after the question."""
        for one in self.arriving or ():
            delivered = held(one[0], one[1], one)  # type: ignore[arg-type]  # a receipt may be anything
            if self.backlog.is_blocked(delivered):
                self.settlements.append(("release", one))
            else:
                self.backlog.add(delivered)
        self.arriving = None

    def settle(self) -> None:
        """Let the next settlement reach the broker."""
        if self.settlements:
            kind, one = self.settlements.pop(0)
            if kind == "ack":
                self.broker.held.discard(one)
            else:
                self.broker.give_back(one)

    def start(self) -> None:
        """Let a free lane start the next handler."""
        if len(self.running) < 2 and (taken := self.backlog.take(0.0)) is not None:
            self.running.append(taken)

    def end(self, place: int) -> None:
        """Let a handler return or fail."""
        if not self.running:
            return
        one: Receipt = self.running.pop(place % len(self.running)).delivery.receipt  # type: ignore[assignment]
        key, number, _ = one
        if (key, number) in self.failing:
            self.failing.discard((key, number))
            self.settlements += [("retry", one)]
            self.settlements += [("release", left.delivery.receipt) for left in self.backlog.take_back(key)]  # type: ignore[misc]
        else:
            assert number <= len(self.done[key]), "ran before an earlier message of its key was finished"
            if number == len(self.done[key]):  # otherwise the message came again, and its processed id says so
                self.done[key].append(number)
            self.settlements.append(("ack", one))
        self.backlog.finish(key)


@given(
    sizes=st.lists(st.integers(1, 6), min_size=1, max_size=3),
    fails=st.sets(st.tuples(st.integers(0, 2), st.integers(0, 5))),
    lots=st.randoms(use_true_random=True),
)
@settings(deadline=None, max_examples=examples(250))
def test_whatever_fails_or_expires_and_whenever_the_broker_hears_of_it_a_keys_messages_run_in_order(
    sizes: list[int], fails: set[tuple[int, int]], lots: random.Random
) -> None:
    broker = Broker({bytes([key]): list(range(size)) for key, size in enumerate(sizes)})
    worker = Worker(broker, {(bytes([key]), number) for key, number in fails})
    for step in range(4_000):
        if not broker.held and not any(broker.queues.values()):
            break
        kinds = ["receive", "arrive", "start", "end", "settle", "expire"]
        action = lots.choices(kinds, [4, 4, 6, 6, 4, 1 if step < 200 else 0])[0]
        if action == "receive":
            worker.receive(lots.randint(1, 8))
        elif action == "expire" and broker.held:
            broker.give_back(lots.choice(sorted(broker.held)))
        elif action == "end":
            worker.end(lots.randint(0, 1))
        elif action in ("arrive", "start", "settle"):
            getattr(worker, action)()

    assert worker.done == {bytes([key]): list(range(size)) for key, size in enumerate(sizes)}
