"""A process that only writes to the outbox checks the mark inside its own transaction."""

import sqlite3
import threading
import uuid
from contextlib import closing
from datetime import timedelta

import asyncpg
import psycopg
import pytest
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import outbox
from reliamq.database import open_engine, open_sync_engine
from reliamq.operations.environments.marking import mark_servers
from reliamq.spi import NotPermitted
from tests.support.environments import Shop, contents, refused
from tests.support.local_app import Order
from tests.support.statements import observing

pytestmark = [pytest.mark.anyio, pytest.mark.full]

ORDER = Order(number=1)


async def test_every_way_to_write_is_refused(database, tmp_path) -> None:
    await mark_servers(Shop(tmp_path, "production", database=database).app)
    before = contents(database)
    orders = Shop(tmp_path, None).orders  # only the program's own engine has the wrong URL

    with refused():
        await Shop(tmp_path, "staging", database=database, profile="production").open()

    async with open_engine(database) as engine, AsyncSession(engine) as session:
        outbox.add(session, orders, ORDER)
        with refused():
            await session.commit()

    with open_sync_engine(database) as engine:
        for write in (
            lambda session: outbox.add(session, orders, ORDER),
            lambda session: outbox.add(session, orders, ORDER, delay=timedelta(days=1)),
            lambda session: outbox.add(session, orders, ORDER, ignore_duplicate=True),
            lambda session: outbox.cancel(session, orders, "order-1"),
            lambda session: outbox.insert(driver_of(session), orders, ORDER),
            lambda session: outbox.cancel_inserted(driver_of(session), orders, "order-1"),
        ):
            with refused(), Session(engine) as session, session.begin():
                write(session)

    assert contents(database) == before


def driver_of(session: Session):
    return session.connection().connection.driver_connection


@pytest.mark.parametrize("connect", [asyncpg.connect, psycopg.AsyncConnection.connect], ids=["asyncpg", "psycopg"])
async def test_async_connections_are_checked(postgresql_url, tmp_path, connect) -> None:
    production = Shop(tmp_path, "production", database=postgresql_url)
    await mark_servers(production.app)

    connection = await connect(postgresql_url)
    async with connection.transaction():
        await outbox.insert_async(connection, production.orders, ORDER, id="real")
        with refused():
            await outbox.insert_async(connection, Shop(tmp_path, None).orders, ORDER)
        with refused():
            await outbox.cancel_inserted_async(connection, Shop(tmp_path, None).orders, "real")
    await connection.close()

    assert len(contents(postgresql_url)["reliamq_outbox"]) == 1


async def test_an_engine_is_checked_once_and_needs_no_lock_table(database, tmp_path) -> None:
    orders = Shop(tmp_path, None).orders
    statements = []

    with open_sync_engine(database) as engine, observing(engine, lambda text, _: statements.append(text)):
        outbox.create_tables(engine)
        for _ in range(2):
            statements.clear()
            with Session(engine) as session, session.begin():
                outbox.add(session, orders, ORDER)
                outbox.insert(driver_of(session), orders, ORDER)

    assert not [text for text in statements if "reliamq_lock" in text]
    assert len(contents(database)["reliamq_outbox"]) == 4


async def test_only_a_named_producer_needs_to_read_the_lock_table(postgresql_url, tmp_path) -> None:
    await Shop(tmp_path, None, database=postgresql_url).app.create_tables()
    role = f"web_{uuid.uuid4().hex}"

    with closing(psycopg.connect(postgresql_url)) as connection:
        connection.execute(
            f"CREATE ROLE {role}; GRANT SELECT, INSERT ON reliamq_outbox TO {role}; "
            f"GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO {role}; SET ROLE {role}"
        )
        with pytest.raises(NotPermitted, match="reliamq_lock"):
            outbox.insert(connection, Shop(tmp_path, "staging").orders, ORDER)
        outbox.insert(connection, Shop(tmp_path, None).orders, ORDER)


async def test_the_first_message_still_waits_for_another_writer_of_sqlite(tmp_path) -> None:
    shop = Shop(tmp_path, "production")
    await mark_servers(shop.app)
    file = tmp_path / "production.db"

    with (
        closing(sqlite3.connect(file, check_same_thread=False)) as other,
        closing(sqlite3.connect(file, timeout=60)) as own,
    ):
        other.execute("BEGIN IMMEDIATE")
        commit = threading.Timer(0.5, other.commit)
        commit.start()

        own.execute("BEGIN")
        outbox.insert(own, shop.orders, ORDER)
        commit.join()
