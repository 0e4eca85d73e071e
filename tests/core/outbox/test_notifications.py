"""By default, a commit on PostgreSQL wakes the relays of other processes, and takes no connection that is needed."""

from __future__ import annotations

import json
import logging
import sys
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import anyio
import psycopg
import pytest
from sqlalchemy import make_url

from reliamq import Reliamq, Settings, Tenant, outbox
from reliamq.outbox.wakeup.channel import LISTENER_NAME
from tests.support.outbox import Order, running
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.tenants import sql
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
SESSIONS = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND "
LISTENERS = f"{SESSIONS} application_name = '{LISTENER_NAME}' AND query ~ '^LISTEN' AND state = 'idle'"
SENDERS = f"{SESSIONS} query ~ '^NOTIFY'"


class Shop:
    def __init__(self, url: str, tenants: list[dict[str, str]] | None = None, **relay: object) -> None:
        settings = Settings(broker=f"memory://{uuid.uuid4().hex}", database=url, relay=relay)
        listed = [Tenant(**values) for values in tenants or ()]
        self.app = Reliamq(settings, **({"tenants": lambda: listed} if listed else {}))
        self.orders = self.app.topic("orders", Order)
        self.handled: list[str] = []

        @self.app.handler(self.orders, group="billing", effects="repeatable")
        async def bill(order: Order) -> None:
            self.handled.append(order.account)

    async def commit(self, account: str = "a") -> None:
        async with self.app.transaction() as session:
            outbox.add(session, self.orders, Order(account=account, number=0))

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with self.app, running(self.app.run_relay, self.app.run_worker):
            yield


@asynccontextmanager
async def other_process(
    url: str, shop: Shop, tenants: list[dict[str, str]] | None = None
) -> AsyncIterator[Callable[[str], Awaitable[None]]]:
    """Yield a function that has a producer commit an order, and waits until `shop` has handled it."""
    command = [sys.executable, "-m", "tests.core.outbox.producer_process", url, json.dumps(tenants or [])]
    async with await anyio.open_process(command, stdout=None, stderr=None) as process:

        async def commit(way: str) -> None:
            await process.stdin.send(f"{way}\n".encode())
            await eventually(lambda: way in shop.handled, describe=lambda: way)

        yield commit
    assert process.returncode == 0


@asynccontextmanager
async def fake_relay(url: str) -> AsyncIterator[psycopg.AsyncConnection]:
    """Yield a connection that listens as a relay in another process does."""
    async with await psycopg.AsyncConnection.connect(url, autocommit=True, application_name=LISTENER_NAME) as relay:
        await relay.execute("LISTEN reliamq_outbox")
        yield relay


async def count_notifications(relay: psycopg.AsyncConnection, *, wait_for_one: bool = True) -> int:
    first = [found async for found in relay.notifies(timeout=TIMEOUT_SECONDS, stop_after=1)] if wait_for_one else []
    return len(first) + len([found async for found in relay.notifies(timeout=0.2)])


@pytest.mark.full
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
async def test_every_way_of_publishing_wakes_a_relay_in_another_process(postgresql_url: str, driver: str) -> None:
    shop = Shop(postgresql_url.replace("postgresql:", f"postgresql+{driver}:"), poll="1h")
    async with shop.running(), other_process(postgresql_url, shop) as commit:
        await eventually(lambda: sql(postgresql_url, LISTENERS))

        for way in ("session", "native", "sync_session", "own_engine", "own_connection", "django", "forked"):
            await commit(way)

    assert not await sql(postgresql_url, "SELECT tgname FROM pg_trigger WHERE NOT tgisinternal")


@pytest.mark.full("postgresql")
async def test_a_commit_wakes_the_relay_of_its_tenant(postgresql_url: str, postgresql_server) -> None:
    with postgresql_server.fresh_database() as own_database:
        tenants = [{"name": "acme", "schema": "acme"}, {"name": "globex", "database": own_database}]
        await sql(postgresql_url, "CREATE SCHEMA acme")
        shop = Shop(postgresql_url, tenants, poll="1h")

        async with shop.running(), other_process(postgresql_url, shop, tenants) as commit:
            await eventually(lambda: sql(postgresql_url, LISTENERS))
            for way in ("session", "native", "sync_session"):
                await commit(f"{way} acme")
                await commit(f"{way} globex")

            assert not await sql(own_database, f"{LISTENERS} UNION {SENDERS}")


async def test_only_a_commit_notifies_and_commits_share_notifications(postgresql_url: str) -> None:
    shop = Shop(postgresql_url)
    async with shop.app, fake_relay(postgresql_url) as relay:
        async with shop.app.transaction() as session:
            outbox.add(session, shop.orders, Order(account="a", number=0))
            await session.flush()
            assert await count_notifications(relay, wait_for_one=False) == 0
        assert await count_notifications(relay) == 1

        for _ in range(10_000):
            outbox.wake_relays()
        assert await count_notifications(relay) < 1_000

    await eventually(lambda: _is_empty(postgresql_url, SENDERS))


async def test_an_insert_on_the_users_own_connection_is_announced(postgresql_url: str) -> None:
    shop = Shop(postgresql_url)
    async with shop.app, fake_relay(postgresql_url) as relay:
        with psycopg.connect(postgresql_url) as connection:
            outbox.insert(connection, shop.orders, Order(account="a", number=0))

        assert await count_notifications(relay) in (1, 2)


async def test_a_worker_notifies_without_a_connection_for_that(postgresql_url: str) -> None:
    shop = Shop(postgresql_url)
    async with shop.app, fake_relay(postgresql_url) as relay, running(shop.app.run_worker):
        await eventually(lambda: shop.app.health().ready)
        await shop.commit()

        assert await count_notifications(relay) == 1
        assert not await sql(postgresql_url, SENDERS)


async def test_a_quiet_producer_need_not_reconnect(postgresql_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reliamq.outbox.wakeup.sender.CHECK_SECONDS", 0.05)
    monkeypatch.setattr("reliamq.outbox.wakeup.sender.IDLE_SECONDS", 0)
    shop = Shop(postgresql_url)
    checking = f"{SESSIONS} pid <> pg_backend_pid() AND query ~ '{LISTENER_NAME}'"
    async with shop.app, fake_relay(postgresql_url) as relay:
        await shop.commit()
        assert await count_notifications(relay) == 1
        sender = await eventually(lambda: sql(postgresql_url, checking))

        await shop.commit()
        assert [found.pid async for found in relay.notifies(timeout=TIMEOUT_SECONDS, stop_after=1)] == sender


async def test_listen_false_turns_off_both_ends(postgresql_url: str) -> None:
    shop = Shop(postgresql_url, listen=False)
    async with shop.running():
        await shop.commit()
        await eventually(lambda: shop.handled)
        assert not await sql(postgresql_url, LISTENERS)

    async with shop.app, fake_relay(postgresql_url) as relay:
        await shop.commit()
        assert await count_notifications(relay, wait_for_one=False) == 0


async def test_a_producer_keeps_no_connection_once_no_relay_listens(
    postgresql_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq.outbox.wakeup.sender.CHECK_SECONDS", 0.5)
    shop = Shop(postgresql_url)
    sender = f"{SESSIONS} pid <> pg_backend_pid() AND query ~ '^NOTIFY|{LISTENER_NAME}'"
    async with shop.app:
        async with fake_relay(postgresql_url) as relay:
            await shop.commit()
            assert await count_notifications(relay) == 1
            assert await sql(postgresql_url, sender)

        await eventually(lambda: _is_empty(postgresql_url, sender))


async def test_a_producer_notifies_again_after_losing_its_connection(postgresql_url: str) -> None:
    shop = Shop(postgresql_url)
    async with shop.app, fake_relay(postgresql_url) as relay:
        await shop.commit()
        assert await count_notifications(relay) == 1
        others = f"{SESSIONS} pid NOT IN (pg_backend_pid(), {relay.info.backend_pid})"
        await sql(postgresql_url, f"SELECT pg_terminate_backend(pid, 5000) FROM ({others}) AS others")

        async def is_notified() -> bool:
            await shop.commit()
            return bool(await count_notifications(relay, wait_for_one=False))

        await eventually(is_notified)


async def test_with_few_free_connections_both_ends_leave_them_to_transactions(
    postgresql_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "reliamq.outbox")
    await sql(postgresql_url, f"ALTER DATABASE {make_url(postgresql_url).database} CONNECTION LIMIT 5")
    shop = Shop(postgresql_url)

    async with shop.app, fake_relay(postgresql_url) as relay:
        await shop.commit()
        await eventually(lambda: "by polling: the database has few free connections" in caplog.text)
        assert await count_notifications(relay, wait_for_one=False) == 0

    async with shop.running():
        await eventually(lambda: "only polls for now: the database has few free connections" in caplog.text)
        await eventually(lambda: shop.handled)
        assert not await sql(postgresql_url, LISTENERS)


@pytest.mark.full("postgresql")
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
async def test_behind_pgbouncer_the_relay_polls_and_nothing_listens(
    postgresql_url: str, driver: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "reliamq.outbox")
    with run_pgbouncer(postgresql_url) as pooled:
        shop = Shop(pooled.replace("postgresql:", f"postgresql+{driver}:"))
        async with shop.running(), other_process(pooled, shop) as commit:
            await eventually(lambda: "behind a pooler" in caplog.text)
            await commit("session")
            await commit("native")
            assert not await sql(pooled, "SELECT pg_listening_channels()")

    assert "cannot listen" not in caplog.text


async def _is_empty(url: str, query: str) -> bool:
    return not await sql(url, query)
