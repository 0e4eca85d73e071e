"""What is true of the messages of a group, whatever happens to them.

The property tests of all brokers share this model.  A test lets random things happen to a broker, and tells the model
of each.  The model knows what the broker may deliver, and fails the test if the broker delivers anything else.

- :class:`Known` is what is known of one message.
- :class:`Model` has all messages in their order.  It says what each event does to them, and checks each delivery.
- :class:`Share` is for Kafka, RabbitMQ and Redis.  It tells the window of a share and the model of the same events.

A test adds what only its broker has: how messages are stored, and what gets lost with what.
"""

from __future__ import annotations

import itertools
import random
from abc import ABC, abstractmethod
from collections.abc import Hashable
from dataclasses import dataclass, replace
from typing import Any, Generic, TypeVar

from reliamq.parts.window import Entry, Room, Window
from reliamq.spi import Delivery

LEASE = 10.0
Content = TypeVar("Content")


@dataclass(frozen=True, slots=True)
class Known:
    """What is known of one message.  All times are in seconds.

    message: the message itself.  The model needs only its ``key``.
    finished: the message was handled, and must not be delivered again.
    failures: how many attempts failed.
    crashes: how many attempts had started when their process died or their lease ended.
    redelivered: a delivery has ended in one of these ways, and no attempt has failed since.  The broker must say so.
    gave_way: later messages of the key do not wait for this one.
    due: the message must not be delivered before this time.
    receipt: identifies the current delivery.  None: nobody has the message.
    until: when the lease of the delivery ends.
    started: the handler of the delivery has started.
    """

    message: Any
    finished: bool = False
    failures: int = 0
    crashes: int = 0
    redelivered: bool = False
    gave_way: bool = False
    due: float = 0.0
    receipt: object = None
    until: float = 0.0
    started: bool = False


class Model(dict[Hashable, Known]):
    """What is known of all messages, by name and in the order in which they must be handled.

    stored: the same as the broker has stored it.  Only this is still known when a member has died.
    """

    def __init__(self) -> None:
        super().__init__()
        self.stored: dict[Hashable, Known] = {}

    def publish(self, name: Hashable, message: Any) -> None:
        """Add a message after all others."""
        self[name] = self.stored[name] = Known(message)

    def change(self, name: Hashable, **values: Any) -> None:
        """Replace what is known of a message.  values: fields of :class:`Known`."""
        self[name] = replace(self[name], **values)

    def chain(self, name: Hashable) -> list[Hashable]:
        """Return the unfinished messages that must stay in order with this one, and this one itself."""
        key = self[name].message.key
        if key is None or self[name].gave_way:
            return [name]
        return [other for other, one in self.items() if not (one.finished or one.gave_way) and one.message.key == key]

    # --- a delivery and its end ------------------------------------------------------------------------------------

    def deliver(
        self, name: Hashable, receipt: object, attempts: Entry[Any] | Delivery, now: float, until: float
    ) -> None:
        """Check that a message may be delivered now, and what the broker says of the attempts at it."""
        known = self[name]
        assert not known.finished, f"delivered after it was finished: {known}"
        assert known.receipt is None, f"delivered twice at once: {known}"
        assert known.due <= now, f"delivered before its time: {known}"
        for earlier in itertools.takewhile(lambda one: one != name, self.chain(name)):
            assert self[earlier].receipt is not None, f"delivered before an earlier message of its key: {known}"
        assert attempts.failures == known.failures, f"delivered with {attempts.failures} failures: {known}"
        assert attempts.crashes == known.crashes, f"delivered with {attempts.crashes} crashes: {known}"
        assert attempts.redelivered or not known.redelivered, f"delivered as if it had never been lost: {known}"
        self.change(name, receipt=receipt, until=until)

    def start(self, name: Hashable) -> None:
        """Start the handler of a delivered message."""
        self.change(name, started=True)

    def finish(self, name: Hashable) -> None:
        """Settle a message that was handled."""
        self.change(name, finished=True, receipt=None, started=False)

    def retry(self, name: Hashable, *, due: float, gives_way: bool, counts: bool) -> None:
        """Give back a message whose attempt failed.  counts: the attempt counts as a failure."""
        failures, gave_way = self[name].failures + counts, self[name].gave_way or gives_way
        self.change(name, failures=failures, gave_way=gave_way, due=due, redelivered=False)
        self.release(name)

    def release(self, name: Hashable) -> None:
        """Give back a message that was not handled, and later messages of its key, which would overtake it."""
        for one in self._with_later(name):
            self.change(one, receipt=None, started=False)

    def release_all(self) -> None:
        """Give back all messages that are delivered."""
        for name, known in self.items():
            if known.receipt is not None:
                self.release(name)

    def expire(self, now: float) -> None:
        """End the leases that are over, and those of later messages of the same keys.

        Nobody settled these deliveries, so an attempt that had started counts as a crash.
        """
        for name, known in self.items():
            if known.receipt is not None and known.until <= now:
                for one in self._with_later(name):
                    crashes = self[one].crashes + self[one].started
                    self.change(one, crashes=crashes, redelivered=True, receipt=None, started=False)

    def _with_later(self, name: Hashable) -> list[Hashable]:
        """Return a delivered message, and the later ones of its key that are delivered."""
        chain = self.chain(name)
        return [one for one in chain[chain.index(name) :] if self[one].receipt is not None]

    # --- what survives a member ------------------------------------------------------------------------------------

    def store(self) -> None:
        """Let the broker store all that is known now."""
        self.stored = dict(self)

    def lose(self, *, died: bool) -> None:
        """Take all messages from a member.  Only what was stored is still known.

        died: the member's process died, so an attempt counts as a crash if its start was stored.
        """
        for name, stored in self.stored.items():
            redelivered = stored.redelivered or (died and self[name].receipt is not None)
            crashes = stored.crashes + (died and stored.started)
            self[name] = replace(stored, crashes=crashes, redelivered=redelivered, receipt=None, started=False)
        if died:
            self.store()


class Share(ABC, Generic[Content]):
    """A share of a group's messages, and the member that has it.  The window and the model must always agree.

    window: the messages that the member has in memory.  now: the time, which the test advances.
    """

    window: Window[Content]

    def __init__(self) -> None:
        self.model, self.now = Model(), 1_000.0
        self._hands = itertools.count(1)
        self._deliveries: list[tuple[Entry[Content], int]] = []

    @abstractmethod
    def name(self, entry: Entry[Content]) -> Hashable:
        """Return the name of a message in the model."""

    @abstractmethod
    def exchange(self) -> None:
        """Let the member fetch messages, and store on the broker what has changed."""

    def take(self, limit: int) -> None:
        """Let the window deliver messages, and check each of them."""
        until = self.now + LEASE
        for entry in self.window.take(Room(limit, 1 << 30, until, self._hands), now=self.now):
            self.model.deliver(self.name(entry), entry.hand, entry, self.now, until)
            self._deliveries.append((entry, entry.hand))

    def delivered(self) -> dict[Any, Entry[Content]]:
        """Return the messages that are delivered, by name.  Check that no other delivery can be settled (C12)."""
        found = {}
        for entry, hand in self._deliveries:
            known = self.model[self.name(entry)]
            is_current = self.window.held(entry.position, hand) is not None
            assert is_current == (known.receipt == hand), f"the window is wrong about delivery {hand}: {known}"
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

    def retry(self, entry: Entry[Content], delay: float, *, gives_way: bool = False, counts: bool = True) -> None:
        """Let an attempt fail, and the message wait."""
        due = self.now + delay
        self.model.retry(self.name(entry), due=due, gives_way=gives_way, counts=counts)
        self.window.retry(entry, due=due, apart=gives_way, counts=counts)

    def draw(self, lots: random.Random) -> Entry[Content] | None:
        """Return any of the delivered messages, or None if there is none."""
        delivered = list(self.delivered().values())
        return lots.choice(delivered) if delivered else None

    def act(self, lots: random.Random) -> None:
        """Take messages, or let something happen to one that is delivered."""
        entry = self.draw(lots)
        if entry is None or lots.random() < 0.2:
            self.take(lots.randint(1, 5))
            return
        match lots.choice(["finish", "finish", "finish", "retry", "release", "start", "expire"]):
            case "finish":
                self.finish(entry)
            case "retry":
                gives_way, counts = lots.random() < 0.3, lots.random() < 0.8
                self.retry(entry, lots.choice([0.0, 3.0]), gives_way=gives_way, counts=counts)
            case "release":
                self.model.release(self.name(entry))
                self.window.release(entry)
            case "start":
                self.start(entry)
            case "expire":
                self.now += lots.choice([1.0, LEASE])
                self.model.expire(self.now)
                self.window.expire(self.now)

    def finish_all(self) -> None:
        """Go on until every message is finished."""
        for _ in range(10 * len(self.model) + 10):
            self.now += LEASE
            self.take(5)
            for entry in self.delivered().values():
                self.finish(entry)
            self.exchange()
            if all(known.finished for known in self.model.values()):
                return
        raise AssertionError("some messages were never delivered again")
