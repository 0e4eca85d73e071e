"""Native connections under conflicts, outages, lost commits, standbys and PgBouncer."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import anyio
import asyncpg
import psycopg
import pytest

from reliamq import ConfigurationError
from reliamq.database import open_engine
from reliamq.database.native import NativePool, NativeSource, transaction
from reliamq.idempotency import TransactionGuard
from reliamq.idempotency.inbox import add_native_drivers
from reliamq.idempotency.native_guard import NativeGuard
from reliamq.spi import EffectBusy
from tests.support.servers.cluster import free_ports
from tests.support.servers.mysql import PORTS
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.servers.postgresql import PostgresqlServer, run_postgresql
from tests.support.servers.proxy import Proxy
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

from .conftest import Inbox, column, effects, maybe_await, open_inbox, other_classes_in_full, processed, value_of, write

pytestmark = [pytest.mark.anyio, pytest.mark.server]


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresqlServer]:
    """A server whose commits wait for a standby that never comes, in databases that enable `synchronous_commit`."""
    (port,) = free_ports(1, PORTS)
    with run_postgresql(port=port, synchronous_standby_names="absent", synchronous_commit="local") as server:
        yield server


@pytest.fixture
def url(server: PostgresqlServer) -> Iterator[str]:
    with server.fresh_database() as url:
        yield url


@contextmanager
def proxied(server: PostgresqlServer, url: str) -> Iterator[tuple[Proxy, str]]:
    (port,) = free_ports(1, PORTS)
    with Proxy(port, server.port or 0) as proxy:
        yield proxy, url.replace(f":{server.port}", f":{port}")


async def wait_for_row(url: str, query: str) -> None:
    await eventually(lambda: column(url, query))


def set_default(url: str, setting: str) -> None:
    column(url, f"ALTER DATABASE {url.rpartition('/')[2]} SET {setting}")


async def test_concurrent_duplicates_are_applied_once(kind: str, url: str) -> None:
    """I1"""
    async with open_inbox(kind, url, size=3) as inbox:
        results = await asyncio.gather(*[inbox.apply("m") for _ in range(5)])
    assert (sum(results), effects(url)) == (1, ["m"])


async def test_the_prepared_insert_of_asyncpg_survives_rollbacks_and_is_replaced_if_deallocated(url: str) -> None:
    column(url, "CREATE FUNCTION forget() RETURNS void LANGUAGE plpgsql AS $$ BEGIN EXECUTE 'DEALLOCATE ALL'; END $$")
    uses = []

    async def count_uses(connection: Any) -> None:
        query = "SELECT generic_plans + custom_plans FROM pg_prepared_statements WHERE name LIKE 'reliamq%'"
        uses.append(await connection.fetchval(query))

    async with open_inbox("asyncpg.Connection", url) as inbox:
        assert await inbox.apply("a'\\", count_uses)
        assert not await inbox.apply("a'\\")
        assert await inbox.apply("b", count_uses)
        assert await inbox.apply("c", lambda connection: connection.execute("SELECT forget()"))
        assert await inbox.apply("d", count_uses)

    assert uses == [1, 3, 1]
    assert processed(url) == ["a'\\", "b", "c", "d"]


@other_classes_in_full
async def test_a_conflict_is_retried(kind: str, url: str) -> None:
    """I4"""
    states = ["40001", "40P01"]

    async def handler(connection: Any) -> None:
        await write(connection, "m")
        if states:
            await maybe_await(connection.execute(f"DO $$ BEGIN RAISE SQLSTATE '{states.pop()}'; END $$"))

    async with open_inbox(kind, url) as inbox:
        assert await inbox.apply("m", handler)
    assert effects(url) == ["m"]


@other_classes_in_full
async def test_an_invalid_id_counts_as_an_attempt_but_an_outage_does_not(
    kind: str, server: PostgresqlServer, url: str
) -> None:
    """C4"""
    with proxied(server, url) as (proxy, through):
        async with open_inbox(kind, url, through=through) as inbox:
            assert await inbox.apply("a")
            proxy.cut()
            assert await inbox.apply("b")  # the stale connection is replaced

            proxy.refuse()
            with pytest.raises(EffectBusy):
                await inbox.apply("c")
            proxy.heal()
            assert await inbox.apply("c")

            with pytest.raises((asyncpg.DataError, psycopg.DataError)):
                await inbox.apply("x" * 201)
            with pytest.raises(ValueError, match="NUL"):
                await inbox.apply("\0")

    assert effects(url) == ["a", "b", "c"]


@pytest.mark.parametrize("arrives", [True, False])
async def test_a_commit_with_an_unknown_outcome_is_looked_up(
    kind: str, server: PostgresqlServer, url: str, arrives: bool
) -> None:
    """I2"""
    with proxied(server, url) as (proxy, through):

        async def handler(connection: Any) -> None:
            await write(connection, "m")
            if arrives:
                proxy.drop("down")
            else:
                proxy.refuse()
                proxy.heal()

        async with open_inbox(kind, url, through=through) as inbox:
            attempt = asyncio.create_task(inbox.apply("m", handler))
            if arrives:
                await wait_for_row(url, "SELECT 1 FROM effect")
                proxy.heal()

            (result,) = await asyncio.gather(attempt, return_exceptions=True)
            assert (result is True) == arrives
            assert await inbox.apply("m") != arrives

    assert effects(url) == processed(url) == ["m"]


async def test_a_commit_that_the_standby_lacks_is_not_acknowledged(kind: str, url: str) -> None:
    """I2"""
    cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    async with open_inbox(kind, url) as inbox:
        set_default(url, "client_min_messages = error")
        set_default(url, "synchronous_commit = on")

        for _ in ("the commit", "the duplicate"):
            attempt = asyncio.create_task(inbox.apply("m"))
            await wait_for_row(url, cancel)
            with pytest.raises(EffectBusy, match="standby"):
                await attempt

    assert effects(url) == ["m"]


@other_classes_in_full
async def test_a_commit_that_the_database_has_lost_is_noticed(kind: str, url: str) -> None:
    async with open_inbox(kind, url), open_engine(url) as engine, NativePool.open(url, kind, 1) as pool:
        guard = add_native_drivers(TransactionGuard(engine), {kind: NativeSource(pool)})
        assert guard.commits is not None
        assert await Inbox(kind, NativeGuard(guard, kind)).apply("m")
        assert await guard.commits.verify() is None

        column(url, "DELETE FROM reliamq_processed")
        assert await guard.commits.verify() is not None


@other_classes_in_full
async def test_a_read_only_server_is_left_for_the_next_host(
    kind: str, server: PostgresqlServer, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transaction, "NEW_SECONDS", 0)

    async def demote(connection: Any) -> None:
        await maybe_await(connection.execute("SET default_transaction_read_only = on"))

    with proxied(server, url) as (proxy, _):
        hosts = url.replace("@", f"@127.0.0.1:{proxy.listen},")
        async with open_inbox(kind, url, through=hosts) as inbox:
            assert await inbox.apply("a", demote)
            assert await inbox.apply("b")
            proxy.refuse()
            assert await inbox.apply("c")


@pytest.mark.parametrize("kind", ["asyncpg.Connection", "psycopg.AsyncConnection"])
async def test_cancellation_stops_the_statement_and_rolls_back(kind: str, url: str) -> None:
    async def handler(connection: Any) -> None:
        await write(connection, "half")
        await connection.execute("SELECT pg_sleep(600)")

    async with open_inbox(kind, url) as inbox:
        attempt = asyncio.create_task(inbox.apply("m", handler))
        await wait_for_row(url, "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
        attempt.cancel()
        await asyncio.wait([attempt])

        with anyio.fail_after(TIMEOUT_SECONDS):
            assert await inbox.apply("m")

    assert effects(url) == ["m"]


@pytest.mark.full("postgresql")
async def test_transactions_work_behind_pgbouncer(kind: str, url: str) -> None:
    async def handler(connection: Any) -> None:
        await write(connection, "m")
        assert await value_of(connection, "SELECT count(*) FROM pg_prepared_statements") == 0

    with run_pgbouncer(url) as pooled:
        async with open_inbox(kind, url, through=pooled, size=4) as inbox:
            results = await asyncio.gather(*[inbox.apply(str(number % 30), handler) for number in range(40)])

    assert sum(results) == len(effects(url)) == 30


@pytest.mark.full("postgresql")
async def test_the_tls_mode_of_the_url_applies(kind: str, url: str) -> None:
    async with open_inbox(kind, url, through=f"{url}?sslmode=require") as inbox:
        with pytest.raises(EffectBusy, match="SSL"):
            await inbox.apply("m")


async def test_an_option_that_asyncpg_rejects_is_found_at_the_start(url: str) -> None:
    async with NativePool.open(f"{url}?channel_binding=require", "asyncpg.Connection", 1) as pool:
        with pytest.raises(ConfigurationError, match="channel_binding"):
            await pool.check_options()


async def test_a_connection_lost_before_the_commit_is_not_blamed_on_the_handler(postgresql_url: str) -> None:
    async def lose_connection(connection: asyncpg.Connection) -> None:
        await write(connection, "lost")
        pid = await value_of(connection, "SELECT pg_backend_pid()")
        column(postgresql_url, f"SELECT pg_terminate_backend({pid}, 60000)")
        await eventually(connection.is_closed)

    async with open_inbox("asyncpg.Connection", postgresql_url) as inbox:
        with pytest.raises(ConnectionError, match="nothing was committed, because the connection"):
            await inbox.apply("a", lose_connection)
        assert await inbox.apply("a")

    assert effects(postgresql_url) == ["a"]


@other_classes_in_full
async def test_a_refused_connection_raises_the_error_of_the_driver(kind: str, url: str) -> None:
    expected = asyncpg.InvalidCatalogNameError if kind == "asyncpg.Connection" else psycopg.OperationalError

    async with NativePool.open(f"{url}_missing", kind, 1) as pool:
        with pytest.raises(expected, match="does not exist"):
            await pool.acquire()


async def test_a_list_of_unavailable_hosts_raises_the_error_of_the_driver(kind: str) -> None:
    expected = OSError if kind == "asyncpg.Connection" else psycopg.OperationalError
    hosts = "&".join(f"host=127.0.0.1:{port}" for port in free_ports(2, PORTS))

    async with NativePool.open(f"postgresql://postgres@/postgres?{hosts}", kind, 1) as pool:
        with pytest.raises(expected, match=r"127\.0\.0\.1"):
            await pool.acquire()
