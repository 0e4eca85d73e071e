"""A subscription's memory does not grow with the number of messages that it has settled."""

import gc
import sys

import pytest

from reliamq.spi import Ack
from reliamq.testing.harness import Stage
from tests.support.memory_log import MemoryBroker

pytestmark = pytest.mark.anyio

BATCH = 300
BATCHES = 6


async def test_only_recent_receipts_are_retained_and_the_last_batch_can_be_repeated():
    backend = MemoryBroker().backend()
    stage = Stage(lambda: backend, "orders")
    receipts = [object()]  # nothing else refers to this one

    async with stage.member_for(*stage.numbered(BATCH * BATCHES)) as member:
        for _ in range(BATCHES):
            acks = [Ack(delivery) for delivery in await member.take(BATCH)]
            receipts += [ack.delivery.receipt for ack in acks]
            assert not await member.settle(*acks)
            assert not await member.settle(*acks)

        gc.collect()
        unreferenced, *references = map(sys.getrefcount, receipts)

    assert sum(count > unreferenced for count in references) <= 2 * BATCH
