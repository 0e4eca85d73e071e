"""Staging is refused on each of production's marked servers."""

import anyio
import pytest
from redis import Redis

from reliamq import BrokerUnavailable, ConfigurationError
from reliamq.app import Internals
from reliamq.operations.environments.marking import mark_servers, unmark_servers
from tests.backends.rabbitmq.test_network import alarm
from tests.support.brokers import on_rabbitmq
from tests.support.environments import Shop, contents, refused
from tests.support.local_app import Order
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full]


async def stored_on(shop: Shop) -> tuple:
    backend = shop.app.backend
    async with backend.metadata() as metadata:
        entries = await metadata.read()
    groups = await backend.list_groups(["orders"])
    return entries, set(groups["orders"].names), await backend.count_partitions(["orders", "trials"])


async def test_staging_changes_nothing_on_marked_servers(broker, postgresql_url, tmp_path) -> None:
    shared = {"broker": broker.url_with(), "durability": broker.durability}
    production = Shop(tmp_path, "production", database=postgresql_url, profile="production", **shared)

    await mark_servers(production.app)
    try:
        async with production.app:
            await production.add(1)
        before = (await stored_on(production), contents(postgresql_url))

        for environment in ("staging", None):
            for settings in (shared, {**shared, "database": None}, {"database": postgresql_url}):
                stray = Shop(tmp_path, environment, group="trial", **settings)
                stray.app.topic("trials", Order)
                with refused():
                    await stray.open()
                with refused():
                    await stray.app.run_worker(anyio.Event())

        assert (await stored_on(production), contents(postgresql_url)) == before

        shared["broker"] = shared["broker"].replace("127.0.0.1", "localhost")
        renamed = Shop(tmp_path, "production", database=postgresql_url, profile="production", **shared)
        async with renamed.running():
            await eventually(lambda: renamed.handled == [1])
        assert await renamed.findings() == []
    finally:
        await unmark_servers(production.app)


@pytest.mark.xdist_group("redis")
async def test_staging_changes_nothing_on_a_marked_lease_server(redis, tmp_path) -> None:
    production = Shop(tmp_path, "production", leases=redis.url)
    await mark_servers(production.app)

    with Redis.from_url(redis.url) as client:
        before = {key: client.dump(key) for key in client.scan_iter()}
        for environment in ("staging", None):
            stray = Shop(tmp_path, environment, leases=redis.url)
            with refused("lease server"):
                await stray.open()
            with refused("lease server"):
                await stray.app.run_worker(anyio.Event())

        assert {key: client.dump(key) for key in client.scan_iter()} == before

    await production.process(1)


@pytest.mark.full("core")
@pytest.mark.xdist_group("rabbitmq")
async def test_only_production_may_change_the_broker_while_an_alarm_hides_the_mark(rabbitmq, tmp_path) -> None:
    broker = on_rabbitmq(rabbitmq)
    shared = {"broker": broker.url_with(), "durability": broker.durability, "start_deadline": 0}
    production = Shop(tmp_path, "production", **shared)
    await mark_servers(production.app)
    await production.open()

    async def is_mark_hidden() -> bool:
        with pytest.raises((BrokerUnavailable, ConfigurationError)) as raised:  # the alarm takes a moment to begin
            await Shop(tmp_path, "staging", **shared).open()
        return "cannot read the mark" in str(raised.value)

    async with alarm(rabbitmq, "memory"):
        await eventually(is_mark_hidden)
        await Internals(production.app).prepare_change()
