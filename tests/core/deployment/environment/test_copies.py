"""A copy of production's database is reset for staging, and the original never is."""

import sqlite3
from contextlib import closing
from datetime import timedelta

import anyio
import psycopg
import pytest
from sqlalchemy import make_url

from reliamq import ConfigurationError, Tenant
from reliamq.operations.environments import activity
from reliamq.operations.environments.copies import reset_copy
from reliamq.operations.environments.marking import mark_servers
from reliamq.stores.lock_table.environment import address_of
from tests.support.databases import MYSQL
from tests.support.environments import Shop, contents, refused
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


async def reset(shop: Shop, *others: str, **options) -> None:
    await reset_copy(shop.app, [address_of(make_url(url)) for url in (shop.database, *others)], notify=print, **options)


def copy_file(folder, source: str, target: str) -> None:
    with closing(sqlite3.connect(folder / source)) as original, closing(sqlite3.connect(folder / target)) as copy:
        original.backup(copy)


def alias_of(url: str) -> str:
    """Return another address for the same Unix socket."""
    return url.replace("=/", "=/./")


def kept(reason: str):
    return pytest.raises(ConfigurationError, match=f"nothing was deleted, because .*{reason}")


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("is_marked", [True, *full(False)])
async def test_a_reset_copy_has_nothing_of_production(tmp_path, is_marked) -> None:
    production = Shop(tmp_path, "production", profile="production")
    if is_marked:
        await mark_servers(production.app)
    await production.process(1)
    async with production.app:
        await production.add(2)
        await production.add(3, delay=timedelta(seconds=1))
        await production.app.pause("billing", by="ada")

    copy_file(tmp_path, "production.db", "staging.db")
    await anyio.sleep(activity.QUIET_SECONDS - 5)
    staging = Shop(tmp_path, "staging", profile="production")
    with refused() if is_marked else pytest.raises(ConfigurationError, match="a copy that was not reset"):
        await mark_servers(staging.app)

    await reset(staging)

    counts = {name: len(rows) for name, rows in contents(staging.database).items() if rows}
    assert counts == {"reliamq_lock": 2, "reliamq_outbox_lease": 64, "reliamq_outbox_replay": 1}
    await staging.process(1)
    assert staging.handled == [1]
    assert [finding.subject for finding in (await staging.app.status()).findings] == [f"broker {staging.broker}"]


@pytest.mark.usefixtures("virtual_time")
async def test_a_copy_that_keeps_the_name_of_its_environment_is_reset(tmp_path) -> None:
    staging = Shop(tmp_path, "staging")
    await mark_servers(staging.app)
    async with staging.app:
        await staging.add(1, delay=timedelta(hours=1))
    copy_file(tmp_path, "staging.db", "preview.db")
    preview = Shop(tmp_path, "staging", database=f"sqlite:///{tmp_path}/preview.db")

    await reset(preview)

    assert not contents(preview.database)["reliamq_outbox_later"]
    for shop in (staging, preview):
        with kept("already belongs"):
            await reset(shop)


@pytest.mark.full
async def test_a_copy_on_postgresql_is_reset_after_it_has_refused_a_process(postgresql_url, tmp_path, monkeypatch):
    monkeypatch.setattr(activity, "QUIET_SECONDS", 0)
    production = Shop(tmp_path, "production", database=postgresql_url)
    await mark_servers(production.app)
    await production.process(1)

    name = make_url(postgresql_url).database
    with psycopg.connect(postgresql_url, dbname="postgres", autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}_copy TEMPLATE {name}")
    staging = Shop(tmp_path, "staging", database=postgresql_url.replace(f"/{name}?", f"/{name}_copy?"))
    with refused():
        await staging.open()

    await reset(staging)
    await staging.process(1)


@pytest.mark.full
async def test_the_marked_original_is_never_reset(database, tmp_path) -> None:
    production = Shop(tmp_path, "production", database=database)
    await mark_servers(production.app)
    async with production.app:
        await production.add(1)
    before = contents(database)

    with kept("already belongs"):
        await reset(production, is_snapshot=True)
    with kept("is the database that was marked as 'production'"):
        await reset(Shop(tmp_path, "staging", database=database), is_snapshot=True)

    assert contents(database) == before


@pytest.mark.full
@pytest.mark.parametrize("database", ["psycopg", "asyncpg", MYSQL], indirect=True)
async def test_the_same_server_at_another_address_must_be_declared_a_snapshot(database, tmp_path) -> None:
    await mark_servers(Shop(tmp_path, "production", database=database).app)
    alias = alias_of(database)
    await Shop(tmp_path, "production", database=alias).app.create_tables()

    staging = Shop(tmp_path, "staging", database=alias)
    with kept("cannot be told from"):
        await reset(staging)

    await reset(staging, is_snapshot=True)
    await staging.process(1)


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_an_unmarked_original_is_protected_by_its_writes_and_by_the_confirmation(tmp_path) -> None:
    production = Shop(tmp_path, None, profile="production")
    staging = Shop(tmp_path, "staging", database=production.database)

    async with production.running():
        await anyio.sleep(activity.QUIET_SECONDS)
        with kept("is in use"):
            await reset(staging)

    with kept("--confirm does not name"):
        await reset_copy(staging.app, [f"{tmp_path}/staging.db"], notify=print)


@pytest.mark.full
async def test_an_idle_original_on_postgresql_is_recognized_by_its_sessions(postgresql_url, tmp_path) -> None:
    production = Shop(tmp_path, None, database=postgresql_url)

    async with production.running():
        await eventually(lambda: production.app.health().ready)
        await anyio.sleep(3)
        with kept("is in use"):
            await reset(Shop(tmp_path, "staging", database=postgresql_url))


@pytest.mark.full
async def test_a_copy_that_lists_an_original_tenant_is_not_reset(postgresql_url, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(activity, "QUIET_SECONDS", 0)
    with psycopg.connect(postgresql_url) as connection:
        connection.execute('CREATE SCHEMA "Acme"')

    listed = [Tenant("acme", schema="Acme", database=postgresql_url)]
    production = Shop(tmp_path, "production", tenants=lambda: listed)
    await mark_servers(production.app)
    async with production.app:
        await production.add(1, tenant="acme")
    copy_file(tmp_path, "production.db", "staging.db")

    staging = Shop(tmp_path, "staging", tenants=lambda: listed)
    with kept("schema Acme is the database that was marked"):
        await reset(staging, postgresql_url)
    assert (await production.app.status()).outbox.waiting == 1

    listed[0] = Tenant("acme", schema="Acme", database=alias_of(postgresql_url))
    await reset(staging, listed[0].database, is_snapshot=True)
    async with staging.app:
        assert (await staging.app.status()).outbox.waiting == 0
