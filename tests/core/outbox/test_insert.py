"""Messages join the transactions of async driver connections and of Django (O1)."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import anyio
import asyncpg
import django
import psycopg
import pymysql
import pytest
from django.conf import settings
from django.db import connections, transaction
from sqlalchemy import create_engine, make_url

from reliamq import outbox
from reliamq.database import open_engine
from reliamq.outbox import SqlOutboxStore
from reliamq.spi import ConfigurationError, TransactionRequired
from tests.support.outbox import Order, Recorder, drain, orders

pytestmark = pytest.mark.anyio


@pytest.fixture
def database(postgresql_url: str) -> str:
    """A PostgreSQL database with the outbox's tables."""
    return with_tables(postgresql_url.replace("postgresql:", "postgresql+psycopg:")) and postgresql_url


def with_tables(url: str) -> str:
    engine = create_engine(url)
    outbox.create_tables(engine)
    engine.dispose()
    return url


async def sent(url: str) -> list[tuple[str, int]]:
    """Return the id and number of each message that a relay sends."""
    recorder = Recorder()
    async with open_engine(url) as engine:
        await drain(SqlOutboxStore(engine), recorder)
    return [(message.id, Order.model_validate_json(message.body).number) for message in recorder.stored]


def order(number: int) -> Order:
    return Order(account="a", number=number)


# --- asynchronous connections -----------------------------------------------------------------------------------------


async def test_a_message_joins_the_transaction_of_an_asyncpg_connection(database: str) -> None:
    connection = await asyncpg.connect(database)
    async with connection.transaction():
        kept = await outbox.insert_async(connection, orders, order(1), headers={"h": "ü"})
    lost = connection.transaction()
    await lost.start()
    await outbox.insert_async(connection, orders, order(2))
    await lost.rollback()
    await connection.close()

    assert await sent(database) == [(kept, 1)]


async def test_a_message_joins_the_transaction_of_an_asynchronous_psycopg_connection(database: str) -> None:
    async with await psycopg.AsyncConnection.connect(database) as connection:
        kept = await outbox.insert_async(connection, orders, order(1), headers={"h": "ü"})
        await connection.commit()
        await outbox.insert_async(connection, orders, order(2))
        await connection.rollback()

    assert await sent(database) == [(kept, 1)]


async def test_an_asynchronous_connection_without_a_transaction_is_refused(database: str) -> None:
    """O1"""
    connection = await asyncpg.connect(database)
    with pytest.raises(TransactionRequired, match="begin a transaction"):
        await outbox.insert_async(connection, orders, order(1))
    await connection.close()
    async with await psycopg.AsyncConnection.connect(database, autocommit=True) as other:
        with pytest.raises(TransactionRequired, match="begin a transaction"):
            await outbox.insert_async(other, orders, order(1))

    assert await sent(database) == []


async def test_the_error_for_mixing_sync_and_async_names_the_fix(database: str) -> None:
    connection = await asyncpg.connect(database)
    with pytest.raises(ConfigurationError, match="insert_async"):
        outbox.insert(connection, orders, order(1))
    await connection.close()
    with psycopg.connect(database) as plain, pytest.raises(ConfigurationError, match=r"outbox\.insert"):
        await outbox.insert_async(plain, orders, order(1))


@pytest.mark.xdist_group("mysql")
def test_a_message_joins_an_explicit_transaction_on_an_autocommit_connection(mysql_url: str) -> None:
    parsed = make_url(with_tables(mysql_url.replace("mysql:", "mysql+pymysql:")))
    socket = str(parsed.query["unix_socket"])
    with pymysql.connect(unix_socket=socket, user="root", database=parsed.database, autocommit=True) as connection:
        with pytest.raises(TransactionRequired, match="begin a transaction"):
            outbox.insert(connection, orders, order(1))
        connection.begin()
        outbox.insert(connection, orders, order(2))
        connection.rollback()
        connection.begin()
        kept = outbox.insert(connection, orders, order(3))
        connection.commit()

    assert anyio.run(sent, mysql_url) == [(kept, 3)]


# --- Django -----------------------------------------------------------------------------------------------------------


@pytest.fixture(params=["sqlite", "postgresql"])
def django_database(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[str, str]]:
    """Django's alias of a database with the outbox's tables, and its URL."""
    if request.param == "sqlite":
        url = with_tables(f"sqlite:///{tmp_path}/django.db")
        values: dict[str, Any] = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{tmp_path}/django.db"}
    else:
        url = request.getfixturevalue("database")
        parsed = make_url(url)
        values = {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": parsed.database,
            "HOST": parsed.host or parsed.query["host"],
        }
        values |= {"PORT": parsed.port, "USER": parsed.username, "PASSWORD": parsed.password}
    if not settings.configured:
        settings.configure(DATABASES={})
        django.setup()
    connections.settings["orders"] = connections.configure_settings({"default": values})["default"]
    yield "orders", url
    connections["orders"].close()
    del connections["orders"]
    del connections.settings["orders"]


def test_a_message_joins_a_transaction_of_django(django_database: tuple[str, str]) -> None:
    alias, url = django_database
    with transaction.atomic(using=alias):
        kept = outbox.insert(connections[alias], orders, order(1), headers={"h": "ü"})
    with pytest.raises(LookupError), transaction.atomic(using=alias):
        outbox.insert(connections[alias], orders, order(2))
        raise LookupError
    with transaction.atomic(using=alias):
        also_kept = outbox.insert(connections[alias], orders, order(3))
        with pytest.raises(LookupError), transaction.atomic(using=alias):  # a savepoint
            outbox.insert(connections[alias], orders, order(4))
            raise LookupError

    assert anyio.run(sent, url) == [(kept, 1), (also_kept, 3)]


def test_django_outside_of_a_transaction_is_refused(django_database: tuple[str, str]) -> None:
    """O1"""
    alias, url = django_database
    with pytest.raises(TransactionRequired, match=r"transaction\.atomic"):
        outbox.insert(connections[alias], orders, order(1))

    assert anyio.run(sent, url) == []
