"""One function decides whether an error is an outage. The errors of databases come from real servers."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import asyncpg
import psycopg
import pytest
from sqlalchemy import QueuePool, create_engine
from sqlalchemy.exc import ArgumentError, SQLAlchemyError, TimeoutError as PoolTimeout
from sqlalchemy.orm.exc import StaleDataError

from reliamq.database import open_engine
from reliamq.outages import ErrorKind, classify_error, is_broker_outage, is_outage, may_be_outage, may_be_transient
from reliamq.parts.credentials import CredentialsUnavailable
from reliamq.spi import (
    BrokerUnavailable,
    ConfigurationError,
    DurabilityError,
    EffectBusy,
    Finding,
    NotPermitted,
    Severity,
    StoreUnavailable,
)
from tests.core.database.conftest import both_drivers, with_driver
from tests.support.servers.closed_port import CLOSED_ADDRESS

pytestmark = pytest.mark.anyio

UNSAFE = Finding(Severity.LOSES, "cluster", "replicas", "1", "3", "One disk can fail.", "Add servers.")
CATCHING_UP = replace(UNSAFE, passing=True)


def raising(state: str) -> str:
    return f"DO $$ BEGIN RAISE SQLSTATE '{state}'; END $$"


POSTGRESQL_STATEMENTS = {
    "SELECT * FROM absent": ErrorKind.DATABASE_ERROR,
    raising("42501"): ErrorKind.DATABASE_ERROR,  # permission denied
    raising("25006"): ErrorKind.DATABASE_ERROR,  # a former primary is read-only
    "SELECT 'text'::int": ErrorKind.INVALID_VALUE,
    raising("40001"): ErrorKind.CONFLICT,
    raising("40P01"): ErrorKind.CONFLICT,
    raising("53100"): ErrorKind.OUTAGE,  # disk full
    raising("55P03"): ErrorKind.OUTAGE,  # lock timeout
    raising("57014"): ErrorKind.OUTAGE,  # statement timeout
}
TERMINATE = "SELECT pg_terminate_backend(pg_backend_pid())"


def busy_because_of(cause: Exception | None) -> EffectBusy:
    error = EffectBusy(timedelta(seconds=1))
    error.__cause__ = cause
    return error


async def kind_of_failure(url: str, statement: str) -> ErrorKind:
    async with open_engine(url) as engine:
        with pytest.raises((SQLAlchemyError, OSError)) as raised:
            async with engine.connect() as connection:
                await connection.exec_driver_sql(statement)
    return classify_error(raised.value)


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (BrokerUnavailable("redis://cache", "connection refused"), ErrorKind.BROKER_OUTAGE),
        (DurabilityError([CATCHING_UP]), ErrorKind.BROKER_OUTAGE),
        (DurabilityError([CATCHING_UP, UNSAFE]), ErrorKind.OTHER),
        (StoreUnavailable("redis://cache", "connection refused"), ErrorKind.OUTAGE),
        (CredentialsUnavailable("the vault is sealed"), ErrorKind.OUTAGE),
        (TimeoutError(), ErrorKind.OUTAGE),
        (busy_because_of(ConnectionResetError()), ErrorKind.OUTAGE),
        (busy_because_of(None), ErrorKind.OTHER),
        (StaleDataError(), ErrorKind.CONFLICT),
        (UnicodeEncodeError("utf-8", "\ud800", 0, 1, "surrogates not allowed"), ErrorKind.INVALID_VALUE),
        (ConfigurationError("wrong password"), ErrorKind.OTHER),
        (NotPermitted("redis://cache", "XADD", "grant it"), ErrorKind.OTHER),
        (ArgumentError("not a URL"), ErrorKind.OTHER),
        (KeyError("a bug"), ErrorKind.OTHER),
    ],
)
def test_errors_without_a_server(error: Exception, kind: ErrorKind) -> None:
    assert classify_error(error) is kind


def test_each_question_resolves_doubt_in_its_own_direction(tmp_path: Path) -> None:
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    with engine.connect() as connection, pytest.raises(SQLAlchemyError) as missing_table:
        connection.exec_driver_sql("SELECT * FROM absent")
    engine.dispose()

    def answers(error: BaseException) -> list[bool]:
        return [question(error) for question in (is_broker_outage, is_outage, may_be_transient, may_be_outage)]

    assert answers(BrokerUnavailable("redis://cache", "connection refused")) == [True, True, True, True]
    assert answers(ConnectionRefusedError()) == [False, True, True, True]
    assert answers(missing_table.value) == [False, False, True, True]
    assert answers(StaleDataError()) == [False, False, True, False]
    assert answers(KeyError("unknown")) == [False, False, False, True]
    assert answers(UnicodeError()) == [False, False, False, False]


def test_a_locked_sqlite_file_is_a_conflict_and_a_full_pool_an_outage(tmp_path: Path) -> None:
    path = tmp_path / "shop.db"
    options = {"poolclass": QueuePool, "pool_size": 1, "max_overflow": 0, "pool_timeout": 0.01}
    engine = create_engine(f"sqlite:///{path}", connect_args={"timeout": 0}, **options)

    with closing(sqlite3.connect(path)) as writer, engine.connect() as connection:
        writer.execute("BEGIN EXCLUSIVE")
        with pytest.raises(SQLAlchemyError) as locked:
            connection.exec_driver_sql("CREATE TABLE orders (id INTEGER)")
        with pytest.raises(PoolTimeout) as full:
            engine.connect()
    engine.dispose()

    assert (classify_error(locked.value), classify_error(full.value)) == (ErrorKind.CONFLICT, ErrorKind.OUTAGE)


@pytest.mark.parametrize("scheme", ["postgresql+psycopg", "postgresql+asyncpg", "mysql"])
async def test_a_refused_connection_is_an_outage(scheme: str) -> None:
    assert await kind_of_failure(f"{scheme}://shop@{CLOSED_ADDRESS}/shop", "SELECT 1") is ErrorKind.OUTAGE


@both_drivers
async def test_errors_of_postgresql(postgresql_url: str, driver: str) -> None:
    url = with_driver(postgresql_url, driver)

    assert {each: await kind_of_failure(url, each) for each in POSTGRESQL_STATEMENTS} == POSTGRESQL_STATEMENTS
    assert await kind_of_failure(url, TERMINATE) is ErrorKind.OUTAGE


@both_drivers
async def test_native_drivers_agree_with_sqlalchemy(postgresql_url: str, driver: str) -> None:
    if driver == "asyncpg":
        connection = await asyncpg.connect(postgresql_url)
    else:
        connection = await psycopg.AsyncConnection.connect(postgresql_url, autocommit=True)

    kinds = {}
    for statement in (*POSTGRESQL_STATEMENTS, TERMINATE):
        with pytest.raises((asyncpg.PostgresError, psycopg.Error)) as raised:
            await connection.execute(statement)
        kinds[statement] = classify_error(raised.value)
    await connection.close()

    assert kinds == {**POSTGRESQL_STATEMENTS, TERMINATE: ErrorKind.OUTAGE}


async def test_errors_of_mysql(mysql_url: str) -> None:
    statements = {
        "SELECT * FROM absent": ErrorKind.DATABASE_ERROR,
        "SIGNAL SQLSTATE '22001' SET MYSQL_ERRNO = 1406": ErrorKind.INVALID_VALUE,
        "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213": ErrorKind.CONFLICT,
        "SIGNAL SQLSTATE '08004' SET MYSQL_ERRNO = 1040": ErrorKind.OUTAGE,
    }

    assert {each: await kind_of_failure(mysql_url, each) for each in statements} == statements
