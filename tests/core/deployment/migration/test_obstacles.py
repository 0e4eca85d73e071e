"""A migration waits for what is not ready, says so, and survives outages and processes with the old settings."""

import asyncio
import logging
import time

import anyio
import pytest

from reliamq import Rejected
from reliamq.deployment.migration.coordinator import LEADER_RENEWAL_SECONDS, LEADER_SECONDS
from tests.core.deployment.migration.system import NEW, OLD, Order
from tests.support.leases import shorten_extended_lease
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

LONGER_THAN_A_CUTOVER = 70


async def waiting_for(system, topic="orders"):
    progress = (await system.migration()).topics[topic]
    assert progress.state == "waiting"
    return "\n".join(progress.waiting_for)


async def migrate(system):
    for service in ("shop", "billing"):
        await system.deploy(service, NEW, OLD)


@pytest.mark.full
async def test_a_service_that_is_never_redeployed_loses_nothing_and_is_named(system):
    """M2"""
    await system.deploy("shop", NEW, OLD)
    await anyio.sleep(LONGER_THAN_A_CUTOVER)
    await system.place()

    await system.assert_every_order_is_finished_once_and_in_order()
    assert "service 'billing' ran with only the previous broker" in await waiting_for(system)
    assert (await system.migration()).lines()[-1] == "previous_broker is still needed"


@pytest.mark.full
async def test_the_group_of_a_stopped_service_keeps_its_topic_on_the_previous_broker(system):
    await anyio.sleep(2)
    await system.stop("billing")
    await system.deploy("shop", NEW, OLD)
    await anyio.sleep(LONGER_THAN_A_CUTOVER)
    await system.place()

    assert "group 'billing' of service 'billing' has no worker on the new broker" in await waiting_for(system)
    assert "service 'billing' is not running" in str((await system.migration()).notes)

    # Its receipts have moved meanwhile, because the shop is their only consumer
    await system.start("billing", OLD)
    await eventually(lambda: system.charged)
    await system.deploy("billing", NEW, OLD)
    await system.assert_every_order_is_finished_once_and_in_order()


@pytest.mark.full
async def test_a_relay_with_the_old_settings_does_not_publish_a_topic_that_has_moved(system, caplog):
    await migrate(system)
    await system.wait_for_state("done")

    await system.deploy("shop", OLD)
    await system.place()
    await anyio.sleep(10)

    assert system.charged == []
    assert (await system.app("shop").status()).outbox.waiting == 1
    errors = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
    assert any(f"topic 'orders' is published on {NEW}" in error for error in errors)
    with pytest.raises(Rejected, match=f'set `broker = "{NEW}"` and `previous_broker = "{OLD}"`'):
        await system.app("shop").topics["orders"].publish(Order(number=0, account=0))

    await system.deploy("shop", NEW, OLD)
    await system.assert_every_order_is_finished_once_and_in_order()


@pytest.mark.full
async def test_removing_previous_broker_too_early_holds_messages_instead_of_losing_them(system):
    await system.deploy("shop", NEW, OLD)
    await anyio.sleep(10)

    await system.deploy("shop", NEW)
    await system.place()
    await anyio.sleep(10)
    assert (await system.app("shop").status()).outbox.waiting == 1

    await system.deploy("shop", NEW, OLD)
    await system.assert_every_order_is_finished_once_and_in_order()


@pytest.mark.full
async def test_a_paused_group_delays_the_cutover_and_not_the_topic(system):
    await migrate(system)
    await system.app("billing").pause("billing", by="operator")
    await anyio.sleep(3)
    await system.place()
    await anyio.sleep(20)

    for _ in range(3):
        await anyio.sleep(10)
        assert "group 'billing' must first catch up: 1 pending" in await waiting_for(system)

    await system.app("billing").resume("billing", by="operator")
    await system.wait_for_state("done")
    await system.assert_every_order_is_finished_once_and_in_order()


@pytest.mark.full
async def test_a_hold_that_does_not_drain_is_given_up_and_tried_again(system, caplog):
    await migrate(system)
    await system.wait_for_state("switching", topic="orders")
    await system.place("retry 29")  # a blocking retry

    await eventually(lambda: "topic 'orders' did not drain in time" in caplog.text)
    other_key = await system.place()
    await eventually(lambda: system.charged)
    assert [order.number for order, _ in system.charged] == [other_key]

    await system.wait_for_state("done")
    await system.assert_every_order_is_finished_once_and_in_order()


@pytest.mark.full
@pytest.mark.parametrize("broker", [OLD, NEW])
@pytest.mark.parametrize("state", ["waiting", "switching", "done"])
@pytest.mark.parametrize("fault", ["down", "frozen"])
async def test_either_broker_may_be_down_for_a_minute(system, broker, state, fault):
    async with system.under_load():
        await system.deploy("shop", NEW, OLD)
        if state != "waiting":
            await system.deploy("billing", NEW, OLD)
        await system.wait_for_state(state, topic="orders")

        getattr(system, fault).add(broker)
        await anyio.sleep(60)
        if fault == "down":
            assert not (await system.migration()).is_complete
        getattr(system, fault).clear()

        if state == "waiting":
            await system.deploy("billing", NEW, OLD)
        await system.wait_for_state("done")

    await system.assert_every_order_is_finished_once_and_in_order()


@pytest.mark.full
async def test_a_migration_that_begins_while_the_new_broker_is_down_keeps_publishing(system):
    await anyio.sleep(2)
    system.down.add(NEW)

    await migrate(system)
    await system.place()

    await system.assert_every_order_is_finished_once_and_in_order()
    assert "not checked" in (await system.migration()).errors[0]


@pytest.mark.full
async def test_after_the_cutover_a_process_starts_without_the_previous_broker(system):
    await migrate(system)
    await system.wait_for_state("done")
    system.down.add(OLD)

    await migrate(system)
    await system.place()

    await system.assert_every_order_is_finished_once_and_in_order()


@pytest.mark.full
async def test_a_migration_does_not_wait_for_a_coordinator_that_has_stopped(system, monkeypatch):
    """C17"""
    shorten_extended_lease(monkeypatch, 0)
    await system.deploy("shop", NEW, OLD)
    await anyio.sleep(10)
    await system.deploy("billing", NEW, OLD)
    await system.deploy("shop", NEW, OLD)
    stopped_at = time.monotonic()

    await system.wait_for_state("switching", topic="orders")
    assert time.monotonic() - stopped_at < LEADER_SECONDS - LEADER_RENEWAL_SECONDS


@pytest.mark.full
async def test_a_coordinator_that_stops_while_it_writes_a_hold_releases_the_topic(system, monkeypatch):
    """C17"""
    write = system.brokers[OLD].write
    is_held = anyio.Event()

    async def write_slowly(notes):
        revisions = await write(notes)
        if not is_held.is_set() and b"route/orders" in notes[0].content and b"holding" in notes[0].content:
            is_held.set()
            await anyio.sleep(2)
        return revisions

    monkeypatch.setattr(system.brokers[OLD], "write", write_slowly)
    await migrate(system)
    await eventually(is_held.is_set)
    await asyncio.gather(system.deploy("shop", NEW, OLD), system.deploy("billing", NEW, OLD))

    number = await system.place()
    await eventually(lambda: system.charged)
    assert system.charged[0][1] - system.placed[number] < 3
