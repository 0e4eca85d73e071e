"""A live migration between two brokers loses, doubles and reorders nothing (M1)."""

import logging
from dataclasses import replace
from datetime import timedelta

import anyio
import pytest

from tests.core.deployment.migration.system import NEW, OLD, ORDER_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


def problems(caplog):
    records = (record for record in caplog.records if record.levelno >= logging.WARNING)
    return [record.getMessage() for record in records if record.name in ("reliamq.deployment", "reliamq.outbox")]


@pytest.mark.parametrize("services", [("shop", "billing"), pytest.param(("billing", "shop"), marks=pytest.mark.full)])
async def test_two_services_move_under_load_in_either_order(system, services, caplog):
    """M1"""
    async with system.under_load():
        for service in services:
            await system.deploy(service, NEW, OLD)
            await anyio.sleep(5)

        await system.wait_for_state("done")
        assert (await system.migration()).lines()[-1] == "previous_broker can be removed"

        for service in services:
            await system.deploy(service, NEW)
        system.down.add(OLD)
        await anyio.sleep(5)

    await system.assert_every_order_is_finished_once_and_in_order()
    assert problems(caplog) == []
    assert max(charged_at - system.placed[order.number] for order, charged_at in system.charged) < 5


@pytest.mark.full
async def test_a_backlog_is_finished_before_later_messages_of_its_keys(system):
    system.handler_seconds = 0.8 * 5 * ORDER_SECONDS  # billing has only a little spare capacity
    await system.stop("billing")

    async with system.under_load():
        await system.deploy("shop", NEW, OLD)
        await anyio.sleep(15)
        await system.deploy("billing", NEW, OLD)
        await system.wait_for_state("done")

    await system.assert_every_order_is_finished_once_and_in_order()


@pytest.mark.full
async def test_long_retries_and_delayed_messages_run_and_dead_letters_move(system):
    await system.place("reject")
    await system.place("retry 100")
    await system.place("delayed", delay=timedelta(seconds=70))
    await anyio.sleep(2)

    for service in ("shop", "billing"):
        await system.deploy(service, NEW, OLD)
    await system.wait_for_state("draining", topic="orders")

    migration = await system.migration()
    assert not migration.is_complete
    assert "group 'billing': 1 pending on the previous broker, of which 1 are not due yet" in (
        migration.topics["orders"].waiting_for
    )

    await system.wait_for_state("done")
    for service in ("shop", "billing"):
        await system.deploy(service, NEW)
    system.down.add(OLD)

    system.rejects = False
    async with system.app("billing").dead_letters() as dead_letters:
        (record,) = await dead_letters.list()
        assert "the card is blocked" in record.reason
        await dead_letters.replay([record])

    await system.assert_every_order_is_finished_once_and_in_order()


@pytest.mark.full
async def test_a_dead_letter_can_be_replayed_before_its_topic_has_moved(system):
    await system.place("reject")
    await system.deploy("billing", NEW, OLD)

    async with system.app("billing").dead_letters() as dead_letters:
        records = await eventually(dead_letters.list)
        system.rejects = False
        await dead_letters.replay(records)
        assert await dead_letters.list() == []

    await system.assert_every_order_is_finished_once_and_in_order()


@pytest.mark.full
@pytest.mark.parametrize("state", ["switching", "done"])
async def test_exchanging_the_urls_rolls_back(system, state):
    await system.place("reject")

    async with system.under_load():
        for service in ("shop", "billing"):
            await system.deploy(service, NEW, OLD)
        await system.wait_for_state(state, topic="orders")

        await system.deploy("billing", OLD, NEW)
        await anyio.sleep(25)
        if state == "done":
            assert "service 'shop' ran with the two URLs exchanged" in str(await system.migration("billing"))

        await system.deploy("shop", OLD, NEW)
        await system.wait_for_state("done")
        for service in ("shop", "billing"):
            await system.deploy(service, OLD)
        system.down.add(NEW)

    system.rejects = False
    async with system.app("billing").dead_letters() as dead_letters:
        assert await dead_letters.replay(await dead_letters.list()) == 1
    await system.assert_every_order_is_finished_once_and_in_order()


@pytest.mark.full
async def test_a_rollback_works_for_a_service_that_never_had_the_new_broker(system):
    async with system.under_load():
        await system.deploy("shop", NEW, OLD)
        await anyio.sleep(5)

        for service in ("billing", "shop"):
            await system.deploy(service, OLD, NEW)
        await system.wait_for_state("done")

    await system.assert_every_order_is_finished_once_and_in_order()


@pytest.mark.full
async def test_a_second_migration_follows_the_first(system):
    third = "memory-log://third"

    async with system.under_load():
        for broker, previous in ((NEW, OLD), (third, NEW), (OLD, third)):
            for service in ("shop", "billing"):
                await system.deploy(service, broker, previous)
            await system.wait_for_state("done")

    await system.assert_every_order_is_finished_once_and_in_order()


@pytest.mark.full
async def test_previous_broker_drains_a_broker_that_was_swapped_without_it(system):
    await system.stop("billing")
    for _ in range(5):
        await system.place("left behind")
    await anyio.sleep(10)

    for service in ("shop", "billing"):
        await system.deploy(service, NEW)
    await anyio.sleep(25)
    await system.place()
    await eventually(lambda: system.filed)

    for service in ("shop", "billing"):
        await system.deploy(service, NEW, OLD)
    await system.wait_for_state("done")

    await system.assert_every_order_is_finished_once_and_in_order()


@pytest.mark.full
async def test_the_next_migration_does_not_report_the_drained_broker_of_the_last(system, caplog):
    system.capabilities = replace(system.capabilities, survives_restart=True)  # so that brokers are remembered
    for service in ("shop", "billing"):
        await system.deploy(service, NEW, OLD)
    await system.wait_for_state("done")

    await system.stop("shop")
    await system.start("shop", "memory-log://third", NEW)

    assert "former broker" not in caplog.text
