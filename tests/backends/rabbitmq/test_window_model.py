"""Checks a consumer's view of a RabbitMQ queue through crashes, lost connections and new channels.

Besides the shared model, the test checks that exactly the handled messages are acknowledged, once each.
"""

from __future__ import annotations

import itertools
import random
from collections import deque
from collections.abc import Mapping
from datetime import UTC, datetime

from hypothesis import given, settings, strategies as st

from reliamq.parts.attempts import NONE, Attempts
from reliamq.parts.window import Entry
from reliamq.spi import Message
from reliamq_rabbitmq.consuming.window import PartitionWindow, QueueEntry
from reliamq_rabbitmq.wire.attempts import decode_attempts_record, encode_attempts_record
from reliamq_rabbitmq.wire.channel import Received
from tests.support.partition_model import PartitionModel
from tests.support.tiers import examples

PREFETCH = 8


class Queue(PartitionModel[QueueEntry]):
    """A quorum queue, its ledger, and their consumer.

    Attributes:
        ready: The ids of the messages that were never delivered.
        returned: The ids of the requeued messages, which are delivered first.
        unacknowledged: The id of each delivered message, by delivery tag.
        requeued_tags: The tags of requeued deliveries that the channel still expects to be acknowledged.
        opened: Whether a consumer has opened the ledger and not closed it.
    """

    window: PartitionWindow

    def __init__(self) -> None:
        super().__init__()
        self.ready = deque[str]()
        self.returned = deque[str]()
        self.unacknowledged: dict[int, str] = {}
        self.requeued_tags: set[int] = set()
        self.ledger: dict[str, bytes] = {}
        self.opened = False

    # --- the broker ------------------------------------------------------------------------------------------------

    def publish(self, message: Message) -> None:
        self.model.publish(message.id, message)
        self.ready.append(message.id)

    def deliver(self) -> None:
        while (self.returned or self.ready) and len(self.unacknowledged) < PREFETCH:
            received = Received(next(self.tags), bool(self.returned), None, {}, b"")
            name = self.unacknowledged[received.tag] = (self.returned or self.ready).popleft()
            if self.window.add_delivery(received, self.model[name].message, NONE, now=self.now):
                self.acknowledge()

    def acknowledge(self) -> None:
        up_to, individual = self.window.acks()
        tags = list(individual)
        if up_to is not None:
            known = {*self.unacknowledged, *self.requeued_tags}
            assert up_to in known, "the broker closes the channel for an unknown tag"
            tags += [tag for tag in known if tag <= up_to]
        for tag in tags:
            if tag in self.requeued_tags:
                self.requeued_tags.discard(tag)
            else:
                name = self.unacknowledged.pop(tag)
                assert self.model[name].finished, "acknowledged before it was handled"

    def requeue(self) -> None:
        """Requeue all deliveries without notifying the consumer. The channel's tags keep counting."""
        self.requeued_tags |= self.unacknowledged.keys()
        self.returned += self.unacknowledged.values()
        self.unacknowledged.clear()

    def open_channel(self) -> None:
        """Replace the channel, which requeues its deliveries."""
        self.requeue()
        self.requeued_tags.clear()
        self.tags = itertools.count(1)

    # --- the consumer ----------------------------------------------------------------------------------------------

    def name(self, entry: Entry[QueueEntry]) -> str:
        return entry.content.message.id

    def begin(self, process: str) -> None:
        """Give the queue to a process, some time after it was lost."""
        self.process = process
        self.now += 100
        self.open_channel()
        restored = {name: decode_attempts_record(record, member=process)[1] for name, record in self.ledger.items()}
        self.window = PartitionWindow(restored, after_crash=self.opened, clock_offset=lambda: 1e9)
        self.opened = True
        self.exchange()

    def exchange(self) -> None:
        self.deliver()
        self.write()

    def write(self) -> None:
        changed, ended = self.window.changes()
        self.keep(changed)
        self.acknowledge()
        for name in ended:
            self.ledger.pop(name, None)
        self.model.store()

    def keep(self, attempts: Mapping[str, Attempts]) -> None:
        for name, counts in attempts.items():
            self.ledger[name] = encode_attempts_record(name, counts, member=self.process)

    def renew(self, generator: random.Random) -> None:
        """Have all messages redelivered on a new channel. A handler finishes one before its redelivery."""
        self.write()
        self.window.renew()
        self.open_channel()
        if entry := self.draw(generator):
            self.finish(entry)

    def close(self) -> None:
        self.window.release_all()
        self.model.release_all()
        self.write()
        self.keep(self.window.unsettled_attempts())
        self.opened = self.window.expects_redeliveries


@settings(max_examples=examples(60), deadline=None)
@given(st.randoms(use_true_random=True), st.integers(20, 120))
def test_under_random_faults_every_message_finishes_once_in_key_order_with_its_attempts(
    generator: random.Random, steps: int
) -> None:
    """C1 C2 C3 C4"""
    queue = Queue()
    processes = (f"process {number}" for number in itertools.count())
    for number in range(30):
        key = generator.choice([b"a", b"b", b"c", None])
        queue.publish(Message("t", b"body", f"{number}", "Thing", "tests", datetime.now(UTC), key=key))
    queue.begin(next(processes))
    for _ in range(steps):
        match generator.choices(["act", "renew", "requeue", "crash", "lose connection", "close"], [70, 9, 9, 4, 4, 4])[
            0
        ]:
            case "act":
                queue.act(generator)
            case "renew":
                for _ in range(generator.randint(1, 2)):  # the second time, before any redelivery
                    queue.renew(generator)
            case "requeue":
                if queue.window.caught_up:
                    queue.requeue()
            case "crash":
                queue.model.lose(died=True)
                queue.begin(next(processes))
            case "lose connection":
                queue.model.lose(died=False)
                queue.begin(queue.process)
            case "close":
                queue.close()
                queue.begin(next(processes))
        queue.exchange()
        queue.now += 1
    queue.finish_all()

    assert not queue.unacknowledged
    assert not queue.requeued_tags, "the broker closes a channel that does not acknowledge for long"
    assert not queue.ready
    assert not queue.returned


def test_a_redelivery_is_not_mistaken_for_another_message_with_its_id() -> None:
    window = PartitionWindow({}, after_crash=False, clock_offset=lambda: 0.0)
    for tag, message_type, is_redelivered in [(1, "Placed", False), (2, "Cancelled", False), (3, "Cancelled", True)]:
        message = Message("orders", b"{}", "order-2", message_type, "shop", datetime.now(UTC))
        window.add_delivery(Received(tag, is_redelivered, None, {}, b""), message, NONE, now=0.0)

    assert window.acks() == (None, [2])  # the outdated tag of `Cancelled`, and not the unhandled `Placed`
