"""A relay with other settings neither takes nor deletes the rows of a production outbox (O11)."""

from __future__ import annotations

import logging
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from unittest.mock import patch

import anyio
import pytest

from reliamq import ConfigurationError, Tenant, outbox
from reliamq.app import Internals
from reliamq.deployment.state import forget_former_brokers
from reliamq.spi import BrokerUnavailable
from tests.support.brokers import broker
from tests.support.databases import MYSQL, database_url
from tests.support.memory_log import MemoryBroker
from tests.support.outbox import running
from tests.support.services import Order, Service, broker_in, logged
from tests.support.tiers import full
from tests.support.waiting import eventually

__all__ = ["broker"]

pytestmark = pytest.mark.anyio


def service(folder, **settings):
    return Service(folder, handles=["billing"], **{"relay": {"poll": 1}, **settings})


def production(folder, **settings):
    return service(folder, profile="production", **settings)


def is_waiting(process):
    return any("another broker" in reason for reason in process.app.health().not_ready)


@asynccontextmanager
async def relaying(process):
    async with process.app, running(process.app.run_relay):
        await eventually(lambda: process.app.health().ready or is_waiting(process))
        yield process


@asynccontextmanager
async def outliving(first, second, *, before=lambda: None, overlap=0):
    """Start a second relay beside the first one, and stop the first after `overlap` seconds."""
    started = anyio.Event()
    stop = anyio.Event()

    async def run_first():
        async with relaying(first):
            started.set()
            await stop.wait()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(run_first)
        await started.wait()
        before()
        async with relaying(second):
            await anyio.sleep(overlap)
            stop.set()
            await anyio.sleep(10)
            yield


class FailingBroker(MemoryBroker):
    """Its identity and its metadata can become unavailable."""

    is_refusing = False
    is_hanging = False

    def refuse(self):
        self.is_refusing = True

    def hang(self):
        self.is_hanging = True

    async def notes(self, pattern, limit):
        if self.is_hanging:
            await anyio.sleep(30)
        if self.is_hanging or self.is_refusing:
            raise BrokerUnavailable("memory-log://broker", "it is down")
        return await super().notes(pattern, limit)


def in_memory(folder, server, host="broker"):
    process = production(folder, broker=f"memory-log://{host}")
    backend = replace(server.backend(), url=f"memory-log://{host}")
    with patch("reliamq.brokers.factory.open_backend", return_value=backend):
        assert process.app.backend
    return process


async def pending_and_kept(process, **tenant):
    async with process.app.outbox_store(**tenant) as store:
        status = await store.status()
    return status.waiting, status.kept


async def check_laptop(folder, caplog, **settings):
    laptop_settings = {name: value for name, value in settings.items() if name == "database"}

    async with relaying(production(folder, **settings)) as shop, running(shop.app.run_worker):
        async with relaying(service(folder, broker=broker_in(folder, "laptop"), **laptop_settings)) as laptop:
            for first in range(0, 60, 3):
                await shop.add(range(first, first + 3))
                await shop.wait_until_sent()

            assert await pending_and_kept(shop) == (0, 60)
            assert is_waiting(laptop)

        await eventually(lambda: sorted(shop.handled) == list(range(60)))
        assert not await shop.audit("former broker")

    assert logged(caplog, "Set RELIAMQ_DATABASE", logging.ERROR)
    assert not logged(caplog, "previous_broker")


async def test_a_laptop_takes_no_orders_from_production(tmp_path, caplog, virtual_time):
    """O11"""
    await check_laptop(tmp_path, caplog)


@pytest.mark.parametrize("overlap", [3, *full(60)])
@pytest.mark.parametrize("failure", ["refuse", "hang"])
async def test_a_new_broker_is_used_once_the_relays_of_a_dead_one_have_stopped(
    tmp_path, caplog, virtual_time, failure, overlap
):
    """C17"""
    dead = FailingBroker()
    old = in_memory(tmp_path, dead)
    new = in_memory(tmp_path, MemoryBroker(), "new")

    async with outliving(old, new, before=getattr(dead, failure), overlap=overlap):
        assert not is_waiting(new)
        await new.add([1])
        async with running(new.app.run_worker):
            await eventually(lambda: new.handled == [1], seconds=5)

    assert not logged(caplog, "belongs to another environment")


@pytest.mark.full
async def test_a_laptop_takes_no_orders_on_any_broker(tmp_path, caplog, broker):
    await check_laptop(
        tmp_path, caplog, broker=broker.url, backends={broker.name: broker.options}, durability=broker.durability
    )


@pytest.mark.full
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg", MYSQL])
async def test_a_laptop_takes_no_orders_on_any_database(tmp_path, caplog, driver, request):
    await check_laptop(tmp_path, caplog, database=database_url(request, driver, tmp_path))


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
class TestAnUnrelatedBroker:
    @pytest.mark.parametrize("url", ["memory://", None])
    async def test_a_laptop_also_waits_while_production_is_down(self, tmp_path, url):
        shop = production(tmp_path)
        await shop.relay([1])
        await anyio.sleep(3600)

        async with relaying(service(tmp_path, broker=url or broker_in(tmp_path, "laptop"))) as laptop:
            await laptop.add([2])
            await anyio.sleep(60)
        assert await pending_and_kept(shop) == (1, 1)

    async def test_a_replay_sends_nothing_to_it(self, tmp_path):
        staging = production(tmp_path, broker=broker_in(tmp_path, "staging"))
        async with relaying(production(tmp_path)) as shop:
            await shop.add([1])
            await shop.wait_until_sent()
            await staging.start()

            async with staging.app.outbox_store() as store:
                with pytest.raises(ConfigurationError, match="nothing was sent"):
                    await store.replay(since=timedelta(hours=1), group="billing", allow_repeats=True)

            await staging.work()
        assert staging.handled == []

    async def test_a_running_laptop_stops_sending_when_production_starts(self, tmp_path):
        async with relaying(service(tmp_path, broker=broker_in(tmp_path, "laptop"))) as laptop:
            assert not is_waiting(laptop)
            async with relaying(production(tmp_path)) as shop:
                await eventually(lambda: is_waiting(laptop))
                assert shop.app.health().ready

    async def test_staging_does_not_take_over_during_a_restart(self, tmp_path):
        staging = production(tmp_path, broker=broker_in(tmp_path, "staging"))
        async with outliving(production(tmp_path), staging):
            await staging.add([1])
            await anyio.sleep(100)
            assert await pending_and_kept(staging) == (1, 0)

            async with relaying(production(tmp_path)) as shop, running(shop.app.run_worker):
                await eventually(lambda: shop.handled == [1])
                assert not await shop.audit("former broker")

    async def test_staging_does_not_take_over_during_an_outage_or_a_restart_in_it(self, tmp_path):
        server = FailingBroker()
        shop = in_memory(tmp_path, server)
        staging = in_memory(tmp_path, MemoryBroker(), "staging")
        stop = anyio.Event()

        async with shop.app, anyio.create_task_group() as tasks:
            tasks.start_soon(shop.app.run_relay, stop)
            await anyio.sleep(1)
            async with relaying(staging):
                await anyio.sleep(20)
                server.refuse()
                await staging.add([1])
                await anyio.sleep(100)
                stop.set()
                await anyio.sleep(100)
                assert await pending_and_kept(staging) == (1, 0)

    async def test_a_relay_waits_while_the_relays_of_a_dead_broker_run(self, tmp_path):
        server = FailingBroker()
        async with relaying(in_memory(tmp_path, server)):
            server.refuse()
            async with relaying(in_memory(tmp_path, MemoryBroker(), "new")) as new:
                await new.add([1])
                await anyio.sleep(100)
                assert await pending_and_kept(new) == (1, 0)

    async def test_a_broker_can_be_forgotten_once_its_relays_have_stopped(self, tmp_path):
        new = production(tmp_path, broker=broker_in(tmp_path, "new"))
        context = Internals(new.app).context
        async with relaying(production(tmp_path)):
            with pytest.raises(ConfigurationError, match="stop those relays first"):
                await forget_former_brokers(context, dry_run=False)

        async with outliving(production(tmp_path), new):
            await new.add([1])
            assert await forget_former_brokers(context, dry_run=False) == [broker_in(tmp_path)]
            await new.wait_until_sent()

    async def test_the_same_url_can_lead_to_another_server(self, tmp_path):
        servers = [in_memory(tmp_path, MemoryBroker()) for _ in range(2)]
        async with relaying(servers[0]) as shop, relaying(servers[1]) as staging:
            await anyio.sleep(100)
            assert is_waiting(staging)
            assert not is_waiting(shop)

    async def test_the_outboxes_of_all_tenants_are_protected(self, tmp_path):
        def tenants():
            return [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in "abcd"]

        async with relaying(production(tmp_path, tenants=tenants)) as shop:
            pass

        async with relaying(service(tmp_path, tenants=tenants, broker=broker_in(tmp_path, "laptop"))) as laptop:
            async with laptop.app.transaction(tenant="d") as session:
                outbox.add(session, laptop.orders, Order(number=1))
            await anyio.sleep(30)
        assert await pending_and_kept(shop, tenant="d") == (1, 0)


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
class TestAnotherRetention:
    @pytest.mark.parametrize("settings", [{}, {"outbox": {"keep": 0}}, {"outbox": {"keep": "5s"}}])
    async def test_a_relay_without_the_profile_keeps_the_rows(self, tmp_path, settings):
        shop = production(tmp_path)
        await shop.relay([1])

        async with relaying(service(tmp_path, **settings)) as other:
            await other.add([2])
            await other.wait_until_sent()
            await shop.work()
            await anyio.sleep(60)
        assert await pending_and_kept(shop) == (0, 2)

    async def test_a_shorter_retention_applies_once_the_deploy_has_finished(self, tmp_path):
        new = production(tmp_path, outbox={"keep": "5s"}, reconcile={"every": 0})
        async with relaying(new):
            async with relaying(production(tmp_path)):
                await anyio.sleep(15)
                await new.add([1])
                await new.wait_until_sent()
                await production(tmp_path).work()
                await anyio.sleep(60)
                assert await pending_and_kept(new) == (0, 1)

            await anyio.sleep(30)
            assert await pending_and_kept(new) == (0, 0)

    async def test_the_protection_ends_with_the_last_kept_row(self, tmp_path):
        shop = production(tmp_path)
        await shop.relay([1])
        await anyio.sleep(timedelta(days=3, minutes=1).total_seconds())

        await service(tmp_path, broker=broker_in(tmp_path, "new")).relay([2])
        assert await pending_and_kept(shop) == (0, 1)


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
class TestCorrectOperations:
    async def test_a_change_of_broker_with_downtime(self, tmp_path):
        await production(tmp_path).relay([1])
        async with relaying(production(tmp_path, broker=broker_in(tmp_path, "new"))) as new:
            assert not is_waiting(new)

    async def test_a_change_of_broker_after_a_crash(self, tmp_path):
        with anyio.CancelScope() as crash:
            async with relaying(production(tmp_path)):
                crash.cancel()
                await anyio.sleep_forever()

        async with relaying(production(tmp_path, broker=broker_in(tmp_path, "new"))) as new:
            assert is_waiting(new)
            await anyio.sleep(55)
            assert not is_waiting(new)

    async def test_a_rolling_deploy_with_a_new_host_name(self, tmp_path):
        server = MemoryBroker()
        async with relaying(in_memory(tmp_path, server)), relaying(in_memory(tmp_path, server, "new")) as new:
            assert not is_waiting(new)

    async def test_a_migration(self, tmp_path):
        new = production(tmp_path, broker=broker_in(tmp_path, "new"), previous_broker=broker_in(tmp_path))
        async with relaying(production(tmp_path)), relaying(new):
            assert not is_waiting(new)

    async def test_a_restart_on_a_wiped_broker(self, tmp_path):
        await in_memory(tmp_path, MemoryBroker()).relay([1])
        async with relaying(in_memory(tmp_path, MemoryBroker())) as new:
            assert not is_waiting(new)

    async def test_a_relay_starts_after_a_wipe_beside_a_running_one(self, tmp_path):
        server = MemoryBroker()
        async with relaying(in_memory(tmp_path, server)) as old:
            await anyio.sleep(1)
            vars(server).update(vars(MemoryBroker()))

            async with relaying(in_memory(tmp_path, server)) as new, running(new.app.run_worker):
                for _ in range(20):
                    assert not is_waiting(old)
                    await anyio.sleep(1)
                assert not is_waiting(new)

                await new.add([1])
                await eventually(lambda: new.handled == [1])

    async def test_a_rolling_deploy_right_after_a_wipe(self, tmp_path):
        new = in_memory(tmp_path, MemoryBroker())
        async with outliving(in_memory(tmp_path, MemoryBroker()), new):
            assert not is_waiting(new)
