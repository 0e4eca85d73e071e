"""The private names of SQLAlchemy and of the drivers that reliamq uses. Run these before raising an upper bound."""

from __future__ import annotations

import asyncio
import inspect
import itertools
import socket
import sqlite3
import threading
import tomllib
from contextlib import closing, suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any

import aiomysql
import aiosqlite
import anyio
import psycopg
import pymysql
import pytest
import sqlalchemy.util
from anyio.abc import SocketAttribute
from packaging.requirements import Requirement
from sqlalchemy import QueuePool, create_engine, event, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, class_mapper, mapped_column

from reliamq.database import open_engine, open_sync_engine
from reliamq.database.sqlalchemy_internals import prefer_open_entries
from tests.support.databases import MYSQL, database_url
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = pytest.mark.anyio
PYPROJECT = Path(__file__).parents[3] / "pyproject.toml"


@pytest.mark.parametrize("name", ["sqlalchemy", "aiosqlite", "asyncpg", "psycopg", "aiomysql", "pymysql", "django"])
def test_each_library_has_an_upper_bound_that_the_tested_version_satisfies(name: str) -> None:
    project = tomllib.loads(PYPROJECT.read_text("utf-8"))["project"]
    extras = project["optional-dependencies"]
    requirements = map(
        Requirement, [*project["dependencies"], *extras["postgres"], *extras["mysql"], *extras["django"]]
    )

    (specifier,) = [requirement.specifier for requirement in requirements if requirement.name == name]

    (bound,) = [clause.version for clause in specifier if clause.operator == "<"]
    assert "." in bound, "a minor release may change private names"
    assert specifier.contains(version(name), prereleases=True)


async def test_sqlalchemy_reconnects_a_pool_entry_whose_connection_was_taken(tmp_path: Path) -> None:
    entries = []
    async with open_engine(f"sqlite:///{tmp_path}/app.db") as engine:
        event.listen(engine.sync_engine, "connect", lambda _, entry: entries.append(entry))
        for _ in range(2):
            async with engine.connect():
                taken = entries[-1].dbapi_connection
            entries[-1].dbapi_connection = None
            await sqlalchemy.util.greenlet_spawn(taken.close)

    assert entries == [entries[0]] * 2


def test_sqlalchemy_notes_that_a_session_is_flushing() -> None:
    assert Session()._flushing is False


def test_sqlalchemy_stores_the_isolation_level_of_an_engine() -> None:
    assert create_engine("sqlite://", isolation_level="AUTOCOMMIT").dialect._on_connect_isolation_level == "AUTOCOMMIT"
    assert create_engine("sqlite://").dialect._on_connect_isolation_level is None


@pytest.mark.xdist_group("mysql")
async def test_a_mysql_connection_that_breaks_at_any_round_trip_is_replaced(
    mysql_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Setting and resetting the isolation level are round trips too."""
    write = aiomysql.Connection._write_bytes
    writes_left = -1

    def write_or_break(connection: Any, data: bytes) -> None:
        nonlocal writes_left
        if writes_left == 0:
            connection._writer.get_extra_info("socket").shutdown(socket.SHUT_RDWR)
        writes_left -= 1
        write(connection, data)

    monkeypatch.setattr(aiomysql.Connection, "_write_bytes", write_or_break)

    async with open_engine(mysql_url, pool_size=1) as engine:

        async def transact() -> None:
            async with engine.execution_options(isolation_level="READ COMMITTED").begin() as connection:
                assert await connection.scalar(text("SELECT 1")) == 1

        await transact()
        for round_trip in itertools.count():
            writes_left = round_trip
            with suppress(OperationalError):
                await transact()
            if writes_left >= 0:  # the transaction has no further round trip
                break

            assert engine.pool.checkedout() == 0, round_trip
            await transact()

        writes_left = -1

    assert round_trip >= 7  # the ping, two each for setting and resetting, the query and the commit


async def test_a_mysql_connection_that_is_cancelled_during_the_handshake_is_closed() -> None:
    async with await anyio.create_tcp_listener(local_host="127.0.0.1") as listener:
        port = listener.extra(SocketAttribute.local_port)  # noqa: S610 (this is not Django)

        async with open_engine(f"mysql://user@127.0.0.1:{port}/shop") as engine:
            connecting = asyncio.create_task(engine.connect().start())
            async with await listener.listeners[0].accept() as silent_server:
                await asyncio.wait([connecting], timeout=0.2)  # it now waits for the greeting
                connecting.cancel()
                await asyncio.wait([connecting])

                with anyio.fail_after(TIMEOUT_SECONDS), pytest.raises(anyio.EndOfStream):
                    await silent_server.receive()


@pytest.mark.xdist_group("mysql")
async def test_an_idle_mysql_connection_that_was_reset_is_closed_with_its_engine(mysql_url: str) -> None:
    async with open_engine(mysql_url) as engine:
        async with engine.connect() as connection:
            raw: Any = (await connection.get_raw_connection()).driver_connection
        raw._writer.transport.abort()

    assert raw.closed


def test_sqlalchemy_knows_whether_a_connection_has_listeners() -> None:
    engine = create_engine("sqlite://")
    with engine.connect() as connection:
        assert not connection.dispatch.before_execute

        event.listen(connection, "before_execute", lambda *_: None)
        event.listen(engine, "before_execute", lambda *_: None)
        event.listen(engine, "do_execute", listener := lambda *_: None)

        assert connection._has_events
        assert engine._has_events
        assert connection.dispatch.before_execute
        assert listener in list(engine.dialect.dispatch.do_execute)
    engine.dispose()


def test_sqlalchemy_handles_an_error_that_was_caught_on_the_driver_connection() -> None:
    engine = create_engine("sqlite://")
    with engine.connect() as connection, pytest.raises(OperationalError, match="no such table"):
        try:
            connection.connection.driver_connection.execute("SELECT * FROM missing")
        except Exception as error:
            connection._handle_dbapi_exception(error, None, None, None, None)
    engine.dispose()


def test_psycopg_runs_a_generator_on_its_socket_and_translates_results(postgresql_url: str) -> None:
    def divide(pgconn: Any) -> Any:
        pgconn.send_query(b"SELECT 1 / 0")
        while pgconn.is_busy():
            yield psycopg.waiting.Wait.R
            pgconn.consume_input()
        return pgconn.get_result()

    with closing(psycopg.connect(postgresql_url)) as connection, connection.lock:
        result = connection.wait(divide(connection.pgconn))

    assert isinstance(psycopg.errors.error_from_result(result, encoding="utf-8"), psycopg.errors.DivisionByZero)


def test_sqlalchemy_can_await_from_synchronous_code() -> None:
    assert callable(sqlalchemy.util.await_only)


def test_sqlalchemy_flushes_by_sort_key_and_caches_the_tables() -> None:
    class Base(DeclarativeBase):
        pass

    class Apple(Base):
        __tablename__ = "apple"
        id: Mapped[int] = mapped_column(primary_key=True)

    class Banana(Base):
        __tablename__ = "banana"
        id: Mapped[int] = mapped_column(primary_key=True)

    mapper = class_mapper(Apple)
    assert mapper._sort_key < class_mapper(Banana)._sort_key
    mapper._sort_key = "~"

    engine = create_engine("sqlite://")
    Base.metadata.create_all(engine)
    tables = []
    event.listen(engine, "before_cursor_execute", lambda *arguments: tables.append(arguments[2].split()[2]))
    with Session(engine) as session:
        session.add_all([Apple(id=1), Banana(id=1)])
        session.flush()
    engine.dispose()

    assert tables == ["banana", "apple"]
    assert list(mapper._sorted_tables) == [Apple.__table__]
    assert mapper._sorted_tables is mapper._sorted_tables


async def test_aiosqlite_has_a_thread_and_a_running_flag() -> None:
    async with aiosqlite.connect(":memory:") as connection:
        thread = connection if isinstance(connection, threading.Thread) else connection._thread  # since 0.22
        assert thread.is_alive()
        assert connection._running is True

    assert connection._running is False


def test_the_mysql_drivers_authenticate_in_a_method_that_can_be_overridden() -> None:
    assert inspect.iscoroutinefunction(aiomysql.Connection._connect)
    assert "self._request_authentication()" in inspect.getsource(aiomysql.Connection._connect)
    assert "self._request_authentication()" in inspect.getsource(pymysql.Connection.connect)


@pytest.mark.parametrize("driver", ["asyncpg", MYSQL])
async def test_the_async_drivers_have_a_transport(driver: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    async with open_engine(database_url(request, driver, tmp_path)) as engine, engine.connect() as connection:
        raw: Any = (await connection.get_raw_connection()).driver_connection
        transport = raw._transport if driver == "asyncpg" else raw._writer.transport

        assert transport.get_extra_info("socket").fileno() >= 0


@pytest.mark.xdist_group("mysql")
def test_pymysql_has_a_socket(mysql_url: str) -> None:
    with open_sync_engine(mysql_url) as engine, engine.connect() as connection:
        assert isinstance(connection.connection.driver_connection._sock, socket.socket)


def test_sqlalchemy_queues_the_idle_entries_of_a_pool() -> None:
    pool = QueuePool(lambda: sqlite3.connect(":memory:"), use_lifo=True)
    kept = pool.connect()
    lost = pool.connect()
    driver = kept.dbapi_connection
    kept.close()
    lost.invalidate()

    prefer_open_entries(pool)

    with closing(pool.connect()) as connection:
        assert connection.dbapi_connection is driver
    pool.dispose()
