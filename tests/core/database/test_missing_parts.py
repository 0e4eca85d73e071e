"""Engines with a missing driver, folder or table, with a read-only server, and under cancellation."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
import tomllib
from pathlib import Path

import anyio
import pytest
from sqlalchemy import Column, Enum, MetaData, Table, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import create_missing_tables, has_table, is_retriable, lacks_table, open_engine, open_sync_engine
from reliamq.spi import ConfigurationError, MissingExtra
from tests import ROOT
from tests.support.databases import DRIVERS, database_url
from tests.support.waiting import eventually


def test_a_missing_driver_names_the_database_and_the_install_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pymysql", None)

    with pytest.raises(MissingExtra) as caught, open_sync_engine("mysql://localhost/app"):
        pass
    assert str(caught.value) == (
        "'mysql' needs the module 'pymysql', which is not installed; run: pip install 'reliamq[mysql]'"
    )


def test_the_mysql_extra_supports_the_default_authentication_of_mysql_8() -> None:
    """PyMySQL encrypts the password with a package that only its own extra ``rsa`` installs."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]

    assert any(requirement.startswith("pymysql[rsa]") for requirement in project["optional-dependencies"]["mysql"])


def test_a_missing_sqlite_folder_is_named(tmp_path: Path) -> None:
    expected = f"database sqlite:///{tmp_path}/nowhere/app.db: there is no folder {tmp_path}/nowhere"

    with pytest.raises(ConfigurationError, match=expected), open_sync_engine(f"sqlite:///{tmp_path}/nowhere/app.db"):
        pass


READ_ONLY = {
    "postgresql": "SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY",
    "mysql": "SET SESSION TRANSACTION READ ONLY",
}


@pytest.mark.anyio
@pytest.mark.parametrize("driver", DRIVERS[1:])
async def test_a_connection_to_a_read_only_server_is_discarded(
    request: pytest.FixtureRequest, tmp_path: Path, driver: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a failover, the old primary may still respond as a standby."""
    monkeypatch.setattr("reliamq.database.connecting.servers.NEW_SECONDS", 0.0)
    async with open_engine(database_url(request, driver, tmp_path)) as engine:
        async with engine.begin() as connection:
            await connection.exec_driver_sql("CREATE TABLE numbers (number INTEGER)")
        async with engine.begin() as connection:
            await connection.exec_driver_sql(READ_ONLY[engine.dialect.name])
        with pytest.raises(DBAPIError):
            async with engine.begin() as connection:
                await connection.exec_driver_sql("INSERT INTO numbers VALUES (1)")

        async with engine.begin() as connection:
            await connection.exec_driver_sql("INSERT INTO numbers VALUES (2)")


@pytest.mark.anyio
async def test_a_cancelled_sqlite_transaction_leaves_no_task_or_thread(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Otherwise the process would not exit."""
    tasks = asyncio.all_tasks()
    threads = set(threading.enumerate())
    loop = asyncio.get_running_loop()
    scope = anyio.CancelScope()

    def cancel_and_keep_running() -> None:
        loop.call_soon_threadsafe(scope.cancel)
        time.sleep(0.2)  # a statement cannot be cancelled

    async with open_engine(f"sqlite:///{tmp_path}/app.db") as engine:
        with scope:
            async with engine.begin() as connection:
                driver = (await connection.get_raw_connection()).driver_connection
                await driver.create_function("cancel", 0, cancel_and_keep_running)
                await connection.execute(text("SELECT cancel()"))
                await anyio.sleep_forever()

    await eventually(lambda: asyncio.all_tasks() <= tasks and set(threading.enumerate()) <= threads)
    assert "Exception terminating connection" not in caplog.text


@pytest.mark.anyio
@pytest.mark.full
async def test_an_engine_on_sqlite_leaves_no_thread_and_no_task_wherever_its_work_is_cancelled(tmp_path: Path) -> None:
    """Otherwise a thread would call into a closed event loop."""

    async def work(engine: AsyncEngine) -> None:
        async with engine.connect() as connection:
            await connection.execute(text("SELECT 1"))

    for rounds in range(60):  # of the event loop: the work is cancelled while it connects, executes or closes
        before = asyncio.all_tasks(), set(threading.enumerate())
        async with open_engine(f"sqlite:///{tmp_path}/app.db") as engine, anyio.create_task_group() as tasks:
            tasks.start_soon(work, engine)
            for _ in range(rounds):
                time.sleep(0.0005)  # noqa: ASYNC251  # lets the connection's thread run
                await anyio.lowlevel.checkpoint()
            tasks.cancel_scope.cancel()

        assert asyncio.all_tasks() <= before[0], rounds
        assert set(threading.enumerate()) <= before[1], rounds


@pytest.mark.anyio
@pytest.mark.parametrize("count", [0, 1, 255, 256, 257, 1000])
async def test_sqlite_returns_all_rows_whether_they_are_streamed_or_not(tmp_path: Path, count: int) -> None:
    query = text("SELECT value FROM json_each(:numbers)").bindparams(numbers=str(list(range(count))))

    async with open_engine(f"sqlite:///{tmp_path}/app.db") as engine, engine.connect() as connection:
        assert (await connection.scalars(query)).all() == list(range(count))
        assert [value async for value in await connection.stream_scalars(query)] == list(range(count))
        streamed = await connection.stream_scalars(query)
        assert [*await streamed.fetchmany(3), *await streamed.all()] == list(range(count))


@pytest.mark.anyio
@pytest.mark.parametrize("driver", DRIVERS)
async def test_a_missing_table_is_distinguished_from_other_errors(
    driver: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    async with open_engine(database_url(request, driver, tmp_path)) as engine, engine.connect() as connection:
        with pytest.raises(DBAPIError) as missing:
            await connection.execute(text("SELECT 1 FROM nowhere"))
        await connection.rollback()
        with pytest.raises(DBAPIError) as other:
            await connection.execute(text("SELECT nothing"))

    assert lacks_table(missing.value, "nowhere")
    assert not lacks_table(missing.value, "elsewhere")
    assert not lacks_table(other.value, "nothing")
    assert not is_retriable(missing.value)


def test_a_missing_table_is_created_although_its_enum_type_exists(postgresql_url: str) -> None:
    metadata = MetaData()
    state = Enum("open", "paid", name="order_state")
    tables = [Table(name, metadata, Column("state", state)) for name in ("orders", "archived_orders")]

    with open_sync_engine(postgresql_url) as engine, engine.begin() as connection:
        for table in tables:
            create_missing_tables(connection, metadata, [table])
            assert has_table(connection, table)
