"""What a member of a group knows of a RabbitMQ queue, through crashes, lost connections and new channels.

Besides the shared model, the test checks that the member acknowledges each handled message, once and no other.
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
from reliamq_rabbitmq.consuming.window import QueueEntry, ShareWindow
from reliamq_rabbitmq.wire.attempts import decode_attempts_record, encode_attempts_record
from reliamq_rabbitmq.wire.channel import Received
from tests.support.partition_model import PartitionModel
from tests.support.tiers import examples

PREFETCH = 8


class Queue(PartitionModel[QueueEntry]):
    """A quorum queue, its ledger, and the member that has them.

    ready, returned: the ids of messages that wait.  Those that were delivered before are in ``returned``, and go first.
    unacknowledged: the id of each delivered message, by the tag of the delivery.
    taken_back: tags of deliveries that the queue has taken back, while the channel waits for their acknowledgement.
    opened: a member has opened the ledger and not closed it.
    """

    window: ShareWindow

    def __init__(self) -> None:
        super().__init__()
        self.ready, self.returned = deque[str](), deque[str]()
        self.unacknowledged: dict[int, str] = {}
        self.taken_back: set[int] = set()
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
        up_to, alone = self.window.acks()
        tags = list(alone)
        if up_to is not None:
            known = {*self.unacknowledged, *self.taken_back}
            assert up_to in known, "the broker closes the channel for an unknown tag"
            tags += [tag for tag in known if tag <= up_to]
        for tag in tags:
            if tag in self.taken_back:
                self.taken_back.discard(tag)
            else:
                name = self.unacknowledged.pop(tag)
                assert self.model[name].finished, "acknowledged before it was handled"

    def take_back(self) -> None:
        """Take back all deliveries, and tell nobody.  The channel goes on counting its tags."""
        self.taken_back |= self.unacknowledged.keys()
        self.returned += self.unacknowledged.values()
        self.unacknowledged.clear()

    def open_channel(self) -> None:
        """End the old channel, whose deliveries come again on a new one."""
        self.take_back()
        self.taken_back.clear()
        self.tags = itertools.count(1)

    # --- its member ------------------------------------------------------------------------------------------------

    def name(self, entry: Entry[QueueEntry]) -> str:
        return entry.content.message.id

    def begin(self, process: str) -> None:
        """Give the queue to a process, some time after it was lost."""
        self.process = process
        self.now += 100
        self.open_channel()
        restored = {name: decode_attempts_record(record, member=process)[1] for name, record in self.ledger.items()}
        self.window = ShareWindow(restored, after_crash=self.opened, clock_offset=lambda: 1e9)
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
        for name, one in attempts.items():
            self.ledger[name] = encode_attempts_record(name, one, member=self.process)

    def renew(self, lots: random.Random) -> None:
        """Get all messages again on a new channel.  A handler finishes one of them before it comes."""
        self.write()
        self.window.renew()
        self.open_channel()
        if entry := self.draw(lots):
            self.finish(entry)

    def close(self) -> None:
        self.window.release_all()
        self.model.release_all()
        self.write()
        self.keep(self.window.unsettled_attempts())
        self.opened = self.window.expects_redeliveries


@settings(max_examples=examples(300), deadline=None)
@given(st.randoms(use_true_random=True), st.integers(20, 120))
def test_whatever_happens_every_message_is_finished_once_in_its_keys_order_with_its_attempts(
    lots: random.Random, steps: int
) -> None:
    """C1 C2 C3 C4"""
    queue, processes = Queue(), (f"process {number}" for number in itertools.count())
    for number in range(30):
        key = lots.choice([b"a", b"b", b"c", None])
        queue.publish(Message("t", b"body", f"{number}", "Thing", "tests", datetime.now(UTC), key=key))
    queue.begin(next(processes))
    for _ in range(steps):
        match lots.choices(["act", "renew", "take back", "crash", "lose connection", "close"], [70, 9, 9, 4, 4, 4])[0]:
            case "act":
                queue.act(lots)
            case "renew":
                for _ in range(lots.randint(1, 2)):  # the second time before any message has come again
                    queue.renew(lots)
            case "take back":
                if queue.window.caught_up:
                    queue.take_back()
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
    assert not queue.taken_back, "the broker closes a channel that does not acknowledge for long"
    assert not queue.ready
    assert not queue.returned
