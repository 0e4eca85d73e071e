"""Listing and deleting groups in `reliamq.logkit` (S7), beyond what the conformance suite checks."""

from __future__ import annotations

import itertools
from contextlib import suppress
from datetime import timedelta
from functools import partial

import anyio
import pytest

from reliamq.logkit import Note
from reliamq.spi import BrokerUnavailable, ConfigurationError, GroupListing, RejectionReason, Retry
from reliamq.testing.harness import HOUR, Stage, bodies
from tests.support.memory_log import Fault, MemoryBroker

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]

LONG_DELAY = timedelta(seconds=40)


@pytest.fixture
def broker() -> MemoryBroker:
    return MemoryBroker()


@pytest.fixture
def stage(broker: MemoryBroker) -> Stage:
    return stage_on(broker)


def stage_on(broker: MemoryBroker) -> Stage:
    return Stage(partial(broker.backend, partitions=1), topic="orders")


async def listing_of(stage: Stage) -> GroupListing:
    return (await stage.backend.list_groups(["orders"]))["orders"]


async def stored_records(broker: MemoryBroker) -> int:
    return (await broker.measure("orders", 0, 0)).count


async def test_a_name_that_is_stored_only_as_a_hash_makes_the_listing_incomplete(broker, stage) -> None:
    await stage.declare("g", "büro")
    (name,) = await broker.notes("name.*", 10)
    await broker.write([Note(name.place, b"", name.revision)])  # as an earlier version declares it

    listing = await listing_of(stage)
    assert listing.names == {"g"}
    assert "start their applications" in listing.incomplete_reason

    await stage.declare("büro")
    assert await listing_of(stage) == GroupListing(frozenset({"g", "büro"}))

    await stage.backend.delete_group("orders", "büro")
    assert await listing_of(stage) == GroupListing(frozenset({"g"}))


async def test_a_publisher_does_not_declare_a_deleted_group_again(stage, caplog) -> None:
    await stage.declare()
    await stage.make_backend().delete_group("orders", "g")

    (outcome,) = await stage.send(stage.message())

    assert outcome.reason is RejectionReason.UNROUTABLE
    assert await listing_of(stage) == GroupListing()
    assert not caplog.records


async def test_a_consumer_declares_only_its_own_deleted_group_again(stage) -> None:
    await stage.declare("g", "h")
    await stage.publish(stage.message())
    for group in ("g", "h"):
        await stage.make_backend().delete_group("orders", group)

    assert await Stage(lambda: stage.backend, topic="orders").handle(1)
    assert (await listing_of(stage)).names == {"g"}


async def test_the_worker_of_another_group_trims_the_deleted_groups_backlog(broker, stage) -> None:
    await stage.declare("g", "retired", retention=timedelta(0))
    await stage.publish(stage.message())

    async with stage.member() as member:
        await member.handle(1)
        await member.nothing_comes(during=LONG_DELAY)
        assert await stored_records(broker) == 1

        await stage.backend.delete_group("orders", "retired")
        await member.nothing_comes(during=LONG_DELAY)
        assert await stored_records(broker) == 0


async def test_deleting_the_last_group_trims_the_expired_messages(broker, stage) -> None:
    await stage.declare("g", "h", retention=HOUR)
    await stage.publish(stage.message(b"expired"))
    await anyio.sleep(2 * HOUR.total_seconds())
    await stage.publish(stage.message(b"recent"))

    await stage.backend.delete_group("orders", "h")
    assert await stored_records(broker) == 2

    await stage.backend.delete_group("orders", "g")
    assert [record.body for record in await broker.read("orders", 0, 0)] == [b"recent"]


async def test_deleting_an_unknown_group_keeps_the_backlog_of_a_lost_one(broker, stage) -> None:
    await stage.declare(retention=timedelta(0))
    await stage.publish(stage.message())
    await broker.write([Note("group.orders.g", b"")])

    await stage.backend.delete_group("orders", "unknown")

    assert await stored_records(broker) == 1


@pytest.mark.parametrize("has_returned", [False, True])
async def test_a_new_group_receives_its_own_long_retries_but_not_its_predecessors(stage, has_returned) -> None:
    async with stage.member_for(stage.message()) as member:
        await member.settle(Retry(*await member.take(1), LONG_DELAY))
        if has_returned:
            assert await member.receive(wait=HOUR)

    await stage.backend.delete_group("orders", "g")
    await stage.declare()

    async with stage.member() as member:
        (original,) = await member.receive(wait=HOUR)
        await member.settle(Retry(original, 2 * LONG_DELAY))
        await member.nothing_comes(during=1.9 * LONG_DELAY)
        (retried,) = await member.receive(wait=LONG_DELAY)

    assert (original.attempt, retried.attempt) == (1, 2)


async def test_a_consumer_that_has_lost_its_connection_counts_until_its_timeout(broker, stage) -> None:
    fault = None
    cut_off = Stage(partial(broker.backend, lambda *_: fault), topic="orders")
    async with cut_off.member_for(stage.message()) as member:
        await member.take(1)
        fault = Fault.LOST_REQUEST

    with pytest.raises(ConfigurationError, match="live consumers"):
        await stage.backend.delete_group("orders", "g")

    await anyio.sleep(stage.backend.settings.member_timeout_seconds)
    await stage.backend.delete_group("orders", "g")


async def test_a_consumer_that_joins_during_a_deletion_receives_nothing_until_it_is_abandoned(broker, stage) -> None:
    await stage.declare()
    await stage.publish(stage.message(b"pending"))
    interrupted = broker.backend(lambda _, arguments: Fault.LOST_REQUEST if "retry." in str(arguments) else None)
    with pytest.raises(BrokerUnavailable):
        await interrupted.delete_group("orders", "g")

    async with stage.member() as member:
        await member.nothing_comes(during=timedelta(seconds=5))
        assert bodies(await member.receive(wait=HOUR)) == [b"pending"]


@pytest.mark.full
async def test_a_deletion_that_fails_at_any_step_stays_visible_and_can_be_repeated() -> None:
    for step in itertools.count():
        broker = MemoryBroker()
        stage = stage_on(broker)
        async with stage.member_for(stage.message()) as member, stage.backend.checkpoints() as checkpoints:
            await member.settle(Retry(*await member.take(1), HOUR))
            await checkpoints.write([("orders", "g")], 1)

        faults = iter([*[None] * step, Fault.LOST_REPLY])
        with suppress(BrokerUnavailable):
            await broker.backend(lambda *_, faults=faults: next(faults)).delete_group("orders", "g")
            return

        if (await listing_of(stage)).names:
            await stage.backend.delete_group("orders", "g")
        assert {note.place for note in await broker.notes("*", 100)} == {"topic.orders", "deleted.orders.g"}
