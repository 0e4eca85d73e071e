"""Added partitions (S9) and deferred retries in `reliamq.logkit`, beyond what the conformance suite checks."""

from __future__ import annotations

from datetime import timedelta
from functools import partial

import anyio
import pytest

from reliamq.logkit import Note
from reliamq.spi import Ack, ConfigurationError, Retry
from reliamq.testing.harness import HOUR, Stage
from tests.support.memory_log import MemoryBroker

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


@pytest.fixture
def broker() -> MemoryBroker:
    return MemoryBroker()


@pytest.fixture
async def stage(broker: MemoryBroker) -> Stage:
    stage = Stage(partial(broker.backend, partitions=2), topic="orders")
    await stage.declare()
    return stage


async def test_an_unsupported_number_is_rejected_with_the_allowed_ones(stage: Stage) -> None:
    with pytest.raises(ConfigurationError, match=r"12 partitions.*1, 2, 4, 8, 16, 32, 64"):
        await stage.declare(partitions=12)
    with pytest.raises(ConfigurationError, match="128 partitions"):
        await stage.backend.add_partitions("orders", 128, dry_run=True)


async def test_old_and_new_consumers_share_the_partitions_and_a_long_retry_returns(stage: Stage, caplog) -> None:
    retried = stage.message(key=b"retried")
    messages = [stage.message(key=b"%d" % number) for number in range(40)]
    expected = sorted(message.id for message in [retried, *messages])
    handled: list[str] = []
    await stage.publish(retried)

    async with stage.member() as old:
        await old.settle(Retry((await old.take(1))[0], timedelta(seconds=60), keep_order=False))
        await stage.make_backend().add_partitions("orders", 8)
        await stage.publish(*messages)

        async with stage.member() as new:
            for consumers in 10 * [(old, new)]:
                for consumer in consumers:
                    deliveries = await consumer.receive()
                    assert not await consumer.settle(*map(Ack, deliveries))
                    handled += [delivery.message.id for delivery in deliveries]

    await anyio.sleep(60)
    handled += [delivery.message.id for delivery in await stage.handle(len(expected) - len(handled))]

    assert sorted(handled) == expected
    assert not caplog.records


@pytest.mark.parametrize("role", ["publisher", "consumer"])
async def test_a_lost_topic_returns_with_the_added_partitions(broker: MemoryBroker, stage: Stage, role: str) -> None:
    await stage.make_backend().add_partitions("orders", 8)
    if role == "publisher":
        await stage.publish(stage.message())
    else:
        async with stage.backend.subscription("orders", "g", lease=HOUR) as subscription:
            await subscription.receive(1, max_bytes=1, wait=timedelta(seconds=1))

    await broker.write([Note(note.place, b"", note.revision) for note in await broker.notes("topic.*", 1)])
    await stage.publish(stage.message())

    assert await stage.backend.count_partitions(["orders"]) == {"orders": 8}


async def test_a_short_retry_is_deferred_until_it_is_due_or_has_an_unread_copy(stage: Stage) -> None:
    async def deferred_ids() -> set[str]:
        return (await stage.backend.list_pending([("orders", "g")]))["orders", "g"].deferred_ids

    messages = [stage.message(key=b"a"), stage.message(key=b"b")]
    async with stage.member_for(*messages) as member:
        deliveries = await member.take(2)
        await member.settle(*(Retry(delivery, timedelta(seconds=20), keep_order=False) for delivery in deliveries))
    assert await deferred_ids() == {message.id for message in messages}

    await stage.publish(messages[0])
    assert await deferred_ids() == {messages[1].id}

    await anyio.sleep(21)
    assert not await deferred_ids()
