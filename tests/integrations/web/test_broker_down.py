"""A web application takes requests for its outbox while the broker is down."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio.to_thread
import pytest
from redis import Redis

from reliamq import Rejected, Reliamq, outbox, sync
from reliamq.settings import load_settings
from reliamq.spi import BrokerUnavailable, DurabilityError, StoreUnavailable
from tests.core.brokers.conftest import ProxiedRedis, remote as remote
from tests.integrations.web.shops import ORDERS, Placed, Shop, make_shop
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.server]


def application(broker: ProxiedRedis, folder: Path, **settings: Any) -> Reliamq:
    defaults = {"database": f"sqlite:///{folder}/shop.db", "durability": "development", "start_deadline": "0.1s"}
    return Reliamq(load_settings(broker=broker.url, **defaults | settings))


def record_handled(shop: Shop) -> list[int]:
    handled: list[int] = []

    @shop.app.handler(shop.topic, group="billing", effects="repeatable")
    async def bill(placed: Placed) -> None:
        handled.append(placed.number)

    return handled


async def create_orders(app: Reliamq) -> None:
    async with app.transaction() as session:
        await session.run_sync(lambda plain: ORDERS.create(plain.connection()))


@pytest.mark.full
@pytest.mark.parametrize("framework", ["fastapi", "litestar", "starlette"])
async def test_orders_are_accepted_during_an_outage_and_handled_after_it(
    framework: str, remote: ProxiedRedis, tmp_path: Path
) -> None:
    shop = make_shop(framework, application(remote, tmp_path), worker="here")
    handled = record_handled(shop)
    remote.proxy.refuse()

    async with shop.served() as client:
        await create_orders(shop.app)
        responses = [await client.post(path) for path in ("/async/1/ok", "/plain/2/ok")]
        assert [response.status_code for response in responses] == [200, 200]
        assert shop.app.health().live
        assert not shop.app.health().ready

        remote.proxy.heal()
        await eventually(lambda: sorted(handled) == [1, 2] and shop.app.health().ready)


@pytest.mark.full
async def test_a_direct_publish_waits_for_the_broker_until_its_deadline(remote: ProxiedRedis, tmp_path: Path) -> None:
    shop = make_shop("fastapi", application(remote, tmp_path), worker="here")
    handled = record_handled(shop)
    remote.proxy.refuse()

    async with shop.served():
        waiting = asyncio.create_task(shop.topic.publish(Placed(number=1), deadline=timedelta(hours=1)))
        with pytest.raises(Rejected, match="the broker cannot be used yet"):
            await shop.topic.publish(Placed(number=2), deadline=timedelta(milliseconds=50))

        remote.proxy.heal()
        await waiting
        await eventually(lambda: handled == [1])


async def test_shutdown_without_the_broker_rejects_waiting_publishes(remote: ProxiedRedis, tmp_path: Path) -> None:
    shop = make_shop("fastapi", application(remote, tmp_path), worker="here")
    record_handled(shop)
    remote.proxy.refuse()

    async with shop.served():
        waiting = asyncio.create_task(shop.topic.publish(Placed(number=1), deadline=timedelta(hours=1)))
        await asyncio.sleep(0)

    with pytest.raises(Rejected):
        await waiting


@pytest.mark.full
async def test_nothing_is_sent_to_a_broker_that_comes_back_and_fails_the_audit(
    remote: ProxiedRedis, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """S3"""
    shop = make_shop("fastapi", application(remote, tmp_path, durability="replicated"))
    remote.proxy.refuse()

    async with shop.served() as client:
        await create_orders(shop.app)
        await client.post("/async/1/ok")

        remote.proxy.heal()
        await eventually(lambda: "would lose messages" in caplog.text)

        with pytest.raises(Rejected, match="cannot be used yet"):
            await shop.topic.publish(Placed(number=2), deadline=timedelta(seconds=0.5))
        async with shop.app.outbox_store() as store:
            assert (await store.status()).waiting == 1
        assert "the relay: it is starting, in the step 'brokers' [startup-step]" in shop.app.health().not_ready


@pytest.mark.full
async def test_a_reachable_broker_that_fails_the_audit_stops_the_start(remote: ProxiedRedis, tmp_path: Path) -> None:
    api = make_shop(
        "fastapi", application(remote, tmp_path, durability="replicated", start_deadline=TIMEOUT_SECONDS)
    ).api
    with Redis(host="127.0.0.1", port=remote.server.port) as client:
        client.config_set("maxmemory-policy", "allkeys-lru")
        client.config_set("maxmemory", "1gb")

    with pytest.raises(DurabilityError):
        await api.router.lifespan_context(api).__aenter__()


async def test_leases_on_the_same_server_do_not_stop_the_start(remote: ProxiedRedis, tmp_path: Path) -> None:
    shop = make_shop("fastapi", application(remote, tmp_path, leases=remote.url.partition("?")[0]))
    remote.proxy.refuse()

    async def can_lock() -> bool:
        try:
            async with shop.app.lock("report"):
                return True
        except StoreUnavailable:
            return False

    async with shop.served():
        assert not await can_lock()

        remote.proxy.heal()
        await eventually(can_lock)


async def test_the_broker_is_still_required_without_an_outbox_and_outside_a_web_server(
    remote: ProxiedRedis, tmp_path: Path
) -> None:
    remote.proxy.refuse()
    api = make_shop("fastapi", application(remote, tmp_path, database=None)).api
    with pytest.raises(BrokerUnavailable):
        await api.router.lifespan_context(api).__aenter__()

    shop = make_shop("fastapi", application(remote, tmp_path))
    async with shop.served():
        pass
    with pytest.raises(BrokerUnavailable):
        await shop.app.__aenter__()


async def test_a_sync_transaction_works_after_a_failed_publish(remote: ProxiedRedis, tmp_path: Path) -> None:
    app = application(remote, tmp_path)
    orders = app.topic("orders", Placed, groups=["billing"])
    remote.proxy.refuse()

    def view() -> None:
        try:
            with pytest.raises(Rejected):
                sync.publish(app, orders, Placed(number=1))
            with sync.transaction(app) as session:
                outbox.add(session, orders, Placed(number=2))
        finally:
            sync.close()

    await anyio.to_thread.run_sync(view)

    async with app.outbox_store() as store:
        assert (await store.status()).waiting == 1
