"""Databases: a driver that is not there, a table that is not there."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
import tomllib
from pathlib import Path

import anyio
import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import is_retriable, lacks_table, open_engine, open_sync_engine
from reliamq.spi import ConfigurationError, MissingExtra
from tests import ROOT
from tests.support.databases import DRIVERS, database_url


def test_a_missing_driver_names_the_database_and_the_install_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pymysql", None)

    with pytest.raises(MissingExtra) as caught, open_sync_engine("mysql://localhost/app"):
        pass
    assert str(caught.value) == (
        "'mysql' needs the module 'pymysql', which is not installed; run: pip install 'reliamq[mysql]'"
    )


def test_the_extra_for_mysql_brings_what_the_default_sign_in_of_mysql_8_needs() -> None:
    """PyMySQL encrypts the password with a package that only its own extra ``rsa`` installs."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]

    assert any(one.startswith("pymysql[rsa]") for one in project["optional-dependencies"]["mysql"])


def test_a_sqlite_file_in_a_folder_that_is_not_there_is_named(tmp_path: Path) -> None:
    said = f"database sqlite:///{tmp_path}/nowhere/app.db: there is no folder {tmp_path}/nowhere"

    with pytest.raises(ConfigurationError, match=said), open_sync_engine(f"sqlite:///{tmp_path}/nowhere/app.db"):
        pass


READ_ONLY = {
    "postgresql": "SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY",
    "mysql": "SET SESSION TRANSACTION READ ONLY",
}


@pytest.mark.anyio
@pytest.mark.parametrize("driver", [one for one in DRIVERS if one != "sqlite"])
async def test_a_connection_to_a_server_that_refuses_to_write_is_given_up(
    request: pytest.FixtureRequest, tmp_path: Path, driver: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a failover the old primary may be a standby, and goes on answering."""
    monkeypatch.setattr("reliamq.database.connecting.NEW_SECONDS", 0.0)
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


LONG = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000000) SELECT count(*) FROM n"


@pytest.mark.anyio
async def test_a_transaction_on_sqlite_that_is_cancelled_leaves_nothing_that_never_ends(tmp_path: Path) -> None:
    """Else a process that was stopped in the middle of one stayed until it was killed."""
    before, threads = asyncio.all_tasks(), threading.active_count()
    async with open_engine(f"sqlite:///{tmp_path}/app.db") as engine:
        with anyio.move_on_after(0.05):
            async with engine.begin() as connection:
                await connection.execute(text(LONG))
                raise AssertionError("it takes longer")

    left = asyncio.all_tasks() - before
    assert not left or not (await asyncio.wait(left, timeout=20))[1]
    with anyio.fail_after(20):
        while threading.active_count() > threads:  # the statement itself cannot be cancelled
            await anyio.sleep(0.05)


@pytest.mark.anyio
async def test_an_engine_on_sqlite_leaves_no_thread_and_no_task_wherever_its_work_is_cancelled(tmp_path: Path) -> None:
    """Else a thread answered to an event loop that was closed."""

    async def work(engine: AsyncEngine) -> None:
        async with engine.connect() as connection:
            await connection.execute(text("SELECT 1"))

    for rounds in range(60):  # of the event loop: the work is cancelled while it connects, executes or closes
        before = asyncio.all_tasks(), set(threading.enumerate())
        async with open_engine(f"sqlite:///{tmp_path}/app.db") as engine, anyio.create_task_group() as tasks:
            tasks.start_soon(work, engine)
            for _ in range(rounds):
                time.sleep(0.0005)  # noqa: ASYNC251  # the thread of the connection gets on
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
        assert [one async for one in await connection.stream_scalars(query)] == list(range(count))
        streamed = await connection.stream_scalars(query)
        assert [*await streamed.fetchmany(3), *await streamed.all()] == list(range(count))


@pytest.mark.anyio
@pytest.mark.parametrize("driver", DRIVERS)
async def test_a_missing_table_is_told_from_other_errors(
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
