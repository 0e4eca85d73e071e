"""A model of the delivery rules, which the property-based tests of all brokers share.

A test applies random events to a broker, and reports each to the model. The model fails the test if the broker
delivers a message that it must not deliver. Each test adds how its broker stores messages, and which state it can lose.
"""

from __future__ import annotations

import itertools
import random
from abc import ABC, abstractmethod
from collections.abc import Hashable
from dataclasses import dataclass, replace
from typing import Any

from reliamq.parts.window import Entry, Room, Window
from reliamq.spi import Delivery

LEASE = 10.0


@dataclass(frozen=True, slots=True)
class MessageState:
    """The expected state of one message. Times are in seconds.

    Attributes:
        message: The message. The model needs only its `key`.
        finished: The message was handled, and must not be delivered again.
        failures: The number of failed attempts.
        crashes: The number of attempts that had started when their process died or their lease expired.
        redelivered: A delivery ended in one of these ways, and no attempt has failed since. The broker must report it.
        non_blocking: Later messages with the same key do not wait for this message.
        due: The earliest time of delivery.
        receipt: Identifies the current delivery, or is None if the message is not in flight.
        until: When the lease expires.
        started: The handler has started.
    """

    message: Any
    finished: bool = False
    failures: int = 0
    crashes: int = 0
    redelivered: bool = False
    non_blocking: bool = False
    due: float = 0.0
    receipt: object = None
    until: float = 0.0
    started: bool = False


class Model(dict[Hashable, MessageState]):
    """The state of all messages, by name, in the order in which they must be handled.

    Attributes:
        stored: The state that the broker has stored, which survives the death of a consumer.
    """

    def __init__(self) -> None:
        super().__init__()
        self.stored: dict[Hashable, MessageState] = {}

    def publish(self, name: Hashable, message: Any) -> None:
        """Add a message after all others."""
        self[name] = self.stored[name] = MessageState(message)

    def change(self, name: Hashable, **values: Any) -> None:
        """Replace fields of a message's state."""
        self[name] = replace(self[name], **values)

    def chain(self, name: Hashable) -> list[Hashable]:
        """Return the unfinished messages that must stay in order with this one, and this one itself."""
        key = self[name].message.key
        if key is None or self[name].non_blocking:
            return [name]
        return [
            other
            for other, state in self.items()
            if not (state.finished or state.non_blocking) and state.message.key == key
        ]

    def deliver(
        self, name: Hashable, receipt: object, attempts: Entry[Any] | Delivery, now: float, until: float
    ) -> None:
        """Check that a message may be delivered now, and that the broker counts its attempts correctly."""
        state = self[name]
        assert not state.finished, f"delivered after it was finished: {state}"
        assert state.receipt is None, f"delivered twice at once: {state}"
        assert state.due <= now, f"delivered before it was due: {state}"
        for earlier in itertools.takewhile(lambda other: other != name, self.chain(name)):
            assert self[earlier].receipt is not None, f"delivered before an earlier message of its key: {state}"
        assert attempts.failures == state.failures, f"delivered with {attempts.failures} failures: {state}"
        assert attempts.crashes == state.crashes, f"delivered with {attempts.crashes} crashes: {state}"
        assert attempts.redelivered or not state.redelivered, f"delivered as if it had never been lost: {state}"
        self.change(name, receipt=receipt, until=until)

    def start(self, name: Hashable) -> None:
        """Start the handler of a delivered message."""
        self.change(name, started=True)

    def finish(self, name: Hashable) -> None:
        """Settle a message that was handled."""
        self.change(name, finished=True, receipt=None, started=False)

    def retry(self, name: Hashable, *, due: float, non_blocking: bool, counts: bool) -> None:
        """Schedule a retry. If `counts` is true, the attempt counts as a failure."""
        failures = self[name].failures + counts
        non_blocking = self[name].non_blocking or non_blocking
        self.change(name, failures=failures, non_blocking=non_blocking, due=due, redelivered=False)
        self.release(name)

    def release(self, name: Hashable) -> None:
        """Release a message that was not handled, and later messages of its key, which would overtake it."""
        for other in self._with_later(name):
            self.change(other, receipt=None, started=False)

    def release_all(self) -> None:
        """Release all messages that are delivered."""
        for name, state in self.items():
            if state.receipt is not None:
                self.release(name)

    def expire(self, now: float) -> None:
        """End the expired leases, and those of later messages of the same keys.

        These deliveries were not settled, so an attempt that had started counts as a crash.
        """
        for name, state in self.items():
            if state.receipt is not None and state.until <= now:
                for other in self._with_later(name):
                    crashes = self[other].crashes + self[other].started
                    self.change(other, crashes=crashes, redelivered=True, receipt=None, started=False)

    def _with_later(self, name: Hashable) -> list[Hashable]:
        """Return a delivered message, and the later ones of its key that are delivered."""
        chain = self.chain(name)
        return [other for other in chain[chain.index(name) :] if self[other].receipt is not None]

    def store(self) -> None:
        """Record that the broker has stored the current state."""
        self.stored = dict(self)

    def lose(self, *, died: bool) -> None:
        """Revoke all messages from a consumer, and return to the stored state.

        If the consumer died, an attempt counts as a crash if its start was stored.
        """
        for name, stored in self.stored.items():
            redelivered = stored.redelivered or (died and self[name].receipt is not None)
            crashes = stored.crashes + (died and stored.started)
            self[name] = replace(stored, crashes=crashes, redelivered=redelivered, receipt=None, started=False)
        if died:
            self.store()


class PartitionModel[Content](ABC):
    """Applies the same events to the window of a partition and to the model, which must always agree.

    Attributes:
        window: The messages that the consumer has in memory.
        now: The time, which the test advances.
    """

    window: Window[Content]

    def __init__(self) -> None:
        self.model = Model()
        self.now = 1_000.0
        self._receipts = itertools.count(1)
        self._deliveries: list[tuple[Entry[Content], int]] = []

    @abstractmethod
    def name(self, entry: Entry[Content]) -> Hashable:
        """Return the name of a message in the model."""

    @abstractmethod
    def exchange(self) -> None:
        """Fetch messages, and store the changes on the broker."""

    def take(self, limit: int) -> None:
        """Let the window deliver messages, and check each of them."""
        until = self.now + LEASE
        for entry in self.window.take(Room(limit, 1 << 30, until, self._receipts), now=self.now):
            self.model.deliver(self.name(entry), entry.hand, entry, self.now, until)
            self._deliveries.append((entry, entry.hand))

    def delivered(self) -> dict[Any, Entry[Content]]:
        """Return the messages that are delivered, by name. Check that no other delivery can be settled (C12)."""
        found = {}
        for entry, hand in self._deliveries:
            state = self.model[self.name(entry)]
            is_current = self.window.held(entry.position, hand) is not None
            assert is_current == (state.receipt == hand), f"the window is wrong about delivery {hand}: {state}"
            if is_current:
                found[self.name(entry)] = entry
        return found

    def start(self, entry: Entry[Content]) -> None:
        """Start the handler of a message."""
        self.model.start(self.name(entry))
        self.window.begin(entry)

    def finish(self, entry: Entry[Content]) -> None:
        """Settle a message that was handled."""
        self.model.finish(self.name(entry))
        self.window.finish(entry)

    def retry(self, entry: Entry[Content], delay: float, *, non_blocking: bool = False, counts: bool = True) -> None:
        """Fail an attempt, and schedule the retry."""
        due = self.now + delay
        self.model.retry(self.name(entry), due=due, non_blocking=non_blocking, counts=counts)
        self.window.retry(entry, due=due, apart=non_blocking, counts=counts)

    def draw(self, generator: random.Random) -> Entry[Content] | None:
        """Return any of the delivered messages, or None if there is none."""
        delivered = list(self.delivered().values())
        return generator.choice(delivered) if delivered else None

    def act(self, generator: random.Random) -> None:
        """Take messages, or apply a random event to a delivered message."""
        entry = self.draw(generator)
        if entry is None or generator.random() < 0.2:
            self.take(generator.randint(1, 5))
            return
        match generator.choice(["finish", "finish", "finish", "retry", "release", "start", "expire"]):
            case "finish":
                self.finish(entry)
            case "retry":
                non_blocking = generator.random() < 0.3
                counts = generator.random() < 0.8
                self.retry(entry, generator.choice([0.0, 3.0]), non_blocking=non_blocking, counts=counts)
            case "release":
                self.model.release(self.name(entry))
                self.window.release(entry)
            case "start":
                self.start(entry)
            case "expire":
                self.now += generator.choice([1.0, LEASE])
                self.model.expire(self.now)
                self.window.expire(self.now)

    def finish_all(self) -> None:
        """Continue until every message is finished."""
        for _ in range(10 * len(self.model) + 10):
            self.now += LEASE
            self.take(5)
            for entry in self.delivered().values():
                self.finish(entry)
            self.exchange()
            if all(state.finished for state in self.model.values()):
                return
        raise AssertionError("some messages were never delivered again")
