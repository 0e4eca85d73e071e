"""The ledger keeps the newest record of each message, in any order of arrival."""

from __future__ import annotations

import itertools
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import cast

import pytest

from reliamq.parts.attempts import Attempts
from reliamq.parts.window import Room
from reliamq.spi import Message
from reliamq_rabbitmq.consuming.ledger import Ledger
from reliamq_rabbitmq.consuming.window import PartitionWindow
from reliamq_rabbitmq.wire.attempts import encode_attempts_record
from reliamq_rabbitmq.wire.channel import PublishResult, Received
from reliamq_rabbitmq.wire.journal import Journal

pytestmark = pytest.mark.anyio


class FakeJournal:
    """Records the bodies that a ledger writes, and the tags that it removes and renews."""

    def __init__(self) -> None:
        self.written = list[bytes]()
        self.removed = list[int]()
        self.renewed = list[int]()

    async def write(self, records: Sequence[tuple[bytes, bytes]], *, deadline: float) -> Sequence[PublishResult]:
        self.written += [body for _, body in records]
        return [PublishResult.CONFIRMED for _ in records]

    async def remove(self, tags: Sequence[int]) -> None:
        self.removed += tags

    async def renew(self, tags: Sequence[int]) -> None:
        self.renewed += tags

    async def remove_markers(self) -> None: ...


async def test_a_renewed_record_does_not_replace_a_newer_record() -> None:
    """C4"""
    records = FakeJournal()
    ledger = Ledger(5, "me")
    await ledger.open(cast(Journal, records))
    await ledger.write({"m": Attempts(failures=1)}, ())
    first = records.written[-1]
    ledger.handle_record(Received(1, False, None, {}, first))
    await ledger.renew(time.monotonic() + 1)
    assert records.renewed == [1]

    await ledger.write({"m": Attempts(failures=2)}, ())
    ledger.handle_record(Received(2, False, None, {}, records.written[-1]))
    ledger.handle_record(Received(3, True, None, {}, first))
    await ledger.write({}, ())
    assert records.removed == [3]


async def test_the_newest_record_survives_repeated_redelivery() -> None:
    records = FakeJournal()
    ledger = Ledger(5, "me")
    await ledger.open(cast(Journal, records))
    await ledger.write({"m": Attempts(failures=1)}, ())
    ledger.handle_record(Received(1, False, None, {}, records.written[-1]))
    await ledger.renew(time.monotonic() + 1)
    for tag in (2, 3):  # the second time, the broker has requeued it
        ledger.handle_record(Received(tag, True, None, {}, records.written[-1]))
    await ledger.write({}, ())
    assert records.removed == [2]


def test_the_start_of_a_finished_message_is_not_counted_against_its_copy() -> None:
    """C4: a message that was published twice has one record in the ledger."""
    window = PartitionWindow({}, after_crash=False, clock_offset=lambda: 0.0)
    for tag in (1, 2):
        message = Message("orders", b"{}", "7", "Order", "tests", datetime.now(UTC))
        window.add_delivery(Received(tag, False, None, {}, b""), message, Attempts(), now=0.0)
    first, _ = window.take(Room(2, 1000, 30.0, itertools.count(1)), now=0.0)
    window.begin(first)
    assert window.changes() == ({"7": Attempts(begun=True)}, [])

    window.finish(first)

    assert window.changes() == ({}, ["7"])


async def test_a_late_record_of_a_former_consumer_does_not_replace_a_newer_record() -> None:
    """C4 C12: otherwise, a crash of this consumer would lower the attempt count."""
    records = FakeJournal()
    ledger = Ledger(5, "me")
    await ledger.open(cast(Journal, records))
    await ledger.write({"m": Attempts(failures=3)}, ())
    ledger.handle_record(Received(1, False, None, {}, records.written[-1]))
    ledger.handle_record(
        Received(2, False, None, {}, encode_attempts_record("m", Attempts(failures=1), member="former"))
    )
    await ledger.write({}, ())
    assert records.removed == [2]
