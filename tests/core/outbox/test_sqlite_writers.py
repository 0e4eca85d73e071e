"""The processes that write to one SQLite file wait in a fair queue."""

from __future__ import annotations

import fcntl
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path

import anyio
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import open_engine, open_sync_engine, wait_for_writers
from tests.support.waiting import eventually

WRITER = """
import sys, time
from sqlalchemy import text
from reliamq.database import open_sync_engine

with open_sync_engine(sys.argv[1]) as engine:
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE IF NOT EXISTS notes (text)"))
    input()
    written, ends = 0, time.monotonic() + 5
    while time.monotonic() < ends:
        with engine.begin() as connection:
            connection.execute(text("INSERT INTO notes VALUES ('x')"))
        written += 1
    print(written)
"""
HOLDER = """
import os, sys
from reliamq.database import open_sync_engine

with open_sync_engine(sys.argv[1]) as engine, engine.begin():
    if os.fork():
        print("in a transaction", flush=True)
    sys.stdin.read()
    os._exit(0)
"""
WRITE = text("CREATE TABLE notes (text)")


async def write(engine: AsyncEngine) -> None:
    async with engine.begin() as connection:
        await connection.execute(WRITE)


async def is_unlocked(folder: Path) -> bool:
    with (folder / "shop.db-lock").open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True


@pytest.mark.soak  # needs an idle machine
def test_busy_writers_do_not_starve_each_other(tmp_path: Path) -> None:
    """SQLite's busy handler favors new writers over those that have waited for seconds."""
    command = [sys.executable, "-c", WRITER, f"sqlite:///{tmp_path}/shop.db"]
    writers = [subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) for _ in range(4)]
    for writer in writers:
        assert writer.stdin is not None
        writer.stdin.write("\n")
        writer.stdin.flush()
    written = [int(writer.communicate(timeout=60)[0]) for writer in writers]

    assert min(written) * 3 > max(written), written


@pytest.mark.anyio
@pytest.mark.parametrize("end", ["commit", "rollback", "invalidate"])
async def test_an_engine_of_the_user_holds_the_lock_until_its_transaction_ends(tmp_path: Path, end: str) -> None:
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    wait_for_writers(engine)
    with engine.connect() as connection:
        connection.execute(WRITE)
        assert not await is_unlocked(tmp_path)
        getattr(connection, end)()
        assert await is_unlocked(tmp_path)
    engine.dispose()


@pytest.mark.anyio
async def test_a_writer_waits_for_a_connection_that_bypasses_the_queue(tmp_path: Path) -> None:
    async with open_engine(f"sqlite:///{tmp_path}/shop.db") as engine, anyio.create_task_group() as tasks:
        await (await engine.connect()).close()
        with closing(sqlite3.connect(tmp_path / "shop.db", isolation_level=None)) as other:
            other.execute("BEGIN IMMEDIATE")
            tasks.start_soon(write, engine)
            await anyio.sleep(0.2)
            other.execute("COMMIT")


@pytest.mark.anyio
async def test_a_frozen_process_in_the_queue_does_not_block_writers(tmp_path: Path) -> None:
    with (tmp_path / "shop.db-lock").open("w") as frozen:
        fcntl.flock(frozen, fcntl.LOCK_EX)
        async with open_engine(f"sqlite:///{tmp_path}/shop.db") as engine:
            await write(engine)

    await eventually(lambda: is_unlocked(tmp_path))


@pytest.mark.anyio
@pytest.mark.full
async def test_threads_do_not_pile_up_behind_a_process_that_is_frozen_in_the_queue(tmp_path: Path) -> None:
    """Each thread holds a file descriptor, and the process could run out of them."""
    with (tmp_path / "shop.db-lock").open("w") as frozen, open_sync_engine(f"sqlite:///{tmp_path}/shop.db") as engine:
        fcntl.flock(frozen, fcntl.LOCK_EX)
        before = set(threading.enumerate())
        for _ in range(3):
            with engine.begin():
                pass
        assert len(set(threading.enumerate()) - before) == 1

        fcntl.flock(frozen, fcntl.LOCK_UN)
        await eventually(lambda: is_unlocked(tmp_path))


@pytest.mark.anyio
# sqlite3 rejects RETURNING in executemany
@pytest.mark.parametrize(("rows", "returning"), [(1, ""), (2, ""), (1, "RETURNING text")])
async def test_an_invalidated_connection_releases_its_lock_although_a_result_is_referenced(
    tmp_path: Path, rows: int, returning: str
) -> None:
    """Cancellation invalidates a connection, but SQLite only closes it after all statements are finalized."""
    insert = text(f"INSERT INTO notes VALUES (:text) {returning}")
    async with open_engine(f"sqlite:///{tmp_path}/shop.db") as engine, engine.connect() as connection:
        await connection.execute(WRITE)
        _kept = await connection.execute(insert, [{"text": "a"}] * rows)
        await connection.invalidate()

        with closing(sqlite3.connect(tmp_path / "shop.db", timeout=0)) as other:
            other.execute("BEGIN IMMEDIATE")


def test_a_connection_invalidated_during_a_statement_releases_its_lock(tmp_path: Path) -> None:
    """SQLAlchemy 2.0 does not close the cursor of a statement that is cancelled."""
    with open_sync_engine(f"sqlite:///{tmp_path}/shop.db") as engine, engine.connect() as connection:
        connection.execute(WRITE)
        _unread = connection.execute(text("VALUES (1), (2), (3)"))
        connection.invalidate()

        with closing(sqlite3.connect(tmp_path / "shop.db", timeout=0)) as other:
            other.execute("BEGIN IMMEDIATE")


@pytest.mark.anyio
async def test_a_writer_that_is_cancelled_while_it_waits_leaves_the_queue(tmp_path: Path) -> None:
    async with open_engine(f"sqlite:///{tmp_path}/shop.db") as engine:
        await (await engine.connect()).close()
        with open_sync_engine(f"sqlite:///{tmp_path}/shop.db") as other, other.begin(), anyio.move_on_after(0.05):
            await write(engine)
            raise AssertionError("the write did not block")

        await eventually(lambda: is_unlocked(tmp_path))
        await write(engine)


@pytest.mark.anyio
@pytest.mark.full
async def test_a_killed_writer_leaves_the_queue_although_its_forked_child_lives(tmp_path: Path) -> None:
    command = [sys.executable, "-c", HOLDER, f"sqlite:///{tmp_path}/shop.db"]
    async with await anyio.open_process(command) as holder:  # the child ends when its input is closed
        assert holder.stdout is not None
        await holder.stdout.receive()
        assert not await is_unlocked(tmp_path)
        holder.kill()

        await eventually(lambda: is_unlocked(tmp_path))


@pytest.mark.anyio
async def test_a_writer_bypasses_the_queue_if_the_lock_file_cannot_be_created(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "shop.db-lock").mkdir()
    async with open_engine(f"sqlite:///{tmp_path}/shop.db") as engine:
        await write(engine)

    assert "without a queue" in caplog.text


def test_the_queue_is_not_used_with_gevent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "gevent.monkey", sys)

    with open_sync_engine(f"sqlite:///{tmp_path}/shop.db") as engine, engine.begin() as connection:
        connection.execute(WRITE)

    assert not (tmp_path / "shop.db-lock").exists()
