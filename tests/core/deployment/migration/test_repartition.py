"""Adding partitions to a topic that is in use."""

import asyncio
import logging
from dataclasses import replace
from unittest.mock import patch

import anyio
import pytest

from reliamq import ConfigurationError
from reliamq.deployment.migration.repartition import check_repartition, resize_topic
from reliamq.deployment.state import relaying
from tests.core.deployment.migration.system import NEW, OLD
from tests.support.leases import SHORTENED_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


async def partitions(system):
    return (await system.backend(OLD).count_partitions(["orders"]))["orders"]


async def kill_command_at(system, step, after_seconds=0):
    """Run the command until it reports a step. From then on, none of its requests reaches the broker."""
    url = f"{OLD}?command"

    def report(line):
        if line.startswith(step):
            asyncio.get_running_loop().call_later(after_seconds, system.down.add, url)

    command = asyncio.create_task(resize_topic(system.backend(url), "orders", 16, 0, report))
    await asyncio.gather(command, return_exceptions=True)
    assert url in system.down


async def test_each_key_keeps_its_order_when_partitions_are_added_under_load(system, caplog):
    """M3"""
    system.handler_seconds = 4.0
    await system.start("billing", OLD, has_relay=False)

    async with system.under_load():
        assert await check_repartition(system.backend(OLD), "orders", 16) == 4
        assert await resize_topic(system.backend(OLD), "orders", 16, 60, lambda line: None)
        await anyio.sleep(15)

    await system.assert_every_order_is_finished_once_and_in_order()
    (billing,) = [group for group in (await system.app("billing").status()).groups if group.group == "billing"]
    assert sorted(number for member in billing.members for number in member.shares) == list(range(16))
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []


@pytest.mark.full
async def test_a_group_that_does_not_catch_up_is_named_and_nothing_changes(system):
    await system.stop("billing")
    await system.place()
    await anyio.sleep(1)
    lines = []

    assert not await resize_topic(system.backend(OLD), "orders", 16, 0, lines.append)

    assert lines[-1].startswith("group 'billing' must first catch up: 1 pending")
    assert lines[-1].endswith("it has no worker")
    assert await partitions(system) == 4


@pytest.mark.full
@pytest.mark.parametrize(("step", "expected"), [("holding", 4), ("adding", 16)])
async def test_the_services_end_the_hold_of_a_killed_command(system, step, expected):
    await kill_command_at(system, step)
    await anyio.sleep(2)

    await system.place()
    await anyio.sleep(2)
    assert system.charged == []

    await system.assert_every_order_is_finished_once_and_in_order()
    assert await partitions(system) == expected


@pytest.mark.full
async def test_running_the_command_again_finishes_its_work(system):
    await kill_command_at(system, "adding")

    assert await resize_topic(system.backend(OLD), "orders", 16, 0, lambda line: None)

    await system.place()
    await eventually(lambda: system.charged, 10)
    assert await partitions(system) == 16


@pytest.mark.full
async def test_the_number_cannot_be_lowered(system):
    with pytest.raises(ConfigurationError, match="has 4 partitions, and their number cannot be lowered"):
        await check_repartition(system.backend(OLD), "orders", 2)


@pytest.mark.full
async def test_partitions_are_not_added_during_a_migration(system):
    await system.deploy("billing", NEW, OLD)
    await anyio.sleep(5)

    with pytest.raises(ConfigurationError, match="is part of a broker migration"):
        await check_repartition(system.app("billing").backend, "orders", 16)
    with pytest.raises(ConfigurationError, match="is part of a broker migration"):
        await resize_topic(system.app("shop").backend, "orders", 16, 0, lambda line: None)


@pytest.mark.full
async def test_restarts_do_not_keep_an_abandoned_announcement_alive(system, caplog):
    await kill_command_at(system, "telling", after_seconds=SHORTENED_SECONDS + 3)

    for _ in range(4):
        await anyio.sleep(10)
        for service in ("shop", "billing"):
            await system.deploy(service, OLD)

    assert "topic 'orders' continues unchanged" in caplog.text


@pytest.mark.full
async def test_a_relay_does_not_take_a_hold_for_a_restart_of_the_broker(system):
    system.capabilities = replace(system.capabilities, survives_restart=True)
    await system.deploy("shop", OLD)
    await anyio.sleep(10)
    await kill_command_at(system, "holding")
    await anyio.sleep(2)

    with patch.object(relaying, "identify", wraps=relaying.identify) as reads:  # periodic jobs read the identity too
        await system.place()
        await anyio.sleep(5)

    assert system.charged == []
    reads.assert_not_called()
