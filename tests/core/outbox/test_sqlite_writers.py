"""Processes that write to one SQLite file all get their turn."""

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


async def nobody_has_the_turn(folder: Path) -> bool:
    with (folder / "shop.db-lock").open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True


@pytest.mark.soak  # it needs a machine of its own
def test_nobody_is_kept_from_writing_by_others_that_write_without_a_pause(tmp_path: Path) -> None:
    """SQLite's own waiting gave newcomers a better chance than who had waited for seconds."""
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
async def test_an_engine_of_the_user_has_the_turn_as_long_as_its_transaction_lasts(tmp_path: Path, end: str) -> None:
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    wait_for_writers(engine)
    with engine.connect() as connection:
        connection.execute(WRITE)
        assert not await nobody_has_the_turn(tmp_path)
        getattr(connection, end)()
        assert await nobody_has_the_turn(tmp_path)
    engine.dispose()


@pytest.mark.anyio
async def test_a_writer_waits_for_a_program_that_knows_no_queue(tmp_path: Path) -> None:
    async with open_engine(f"sqlite:///{tmp_path}/shop.db") as engine, anyio.create_task_group() as tasks:
        await (await engine.connect()).close()
        with closing(sqlite3.connect(tmp_path / "shop.db", isolation_level=None)) as other:
            other.execute("BEGIN IMMEDIATE")
            tasks.start_soon(write, engine)
            await anyio.sleep(0.2)
            other.execute("COMMIT")


@pytest.mark.anyio
async def test_a_process_that_is_frozen_in_the_queue_keeps_nobody_from_writing(tmp_path: Path) -> None:
    with (tmp_path / "shop.db-lock").open("w") as frozen:
        fcntl.flock(frozen, fcntl.LOCK_EX)
        async with open_engine(f"sqlite:///{tmp_path}/shop.db") as engine:
            await write(engine)

    await eventually(lambda: nobody_has_the_turn(tmp_path))


@pytest.mark.anyio
async def test_threads_do_not_pile_up_behind_a_process_that_is_frozen_in_the_queue(tmp_path: Path) -> None:
    """Each one has a descriptor, and a process without descriptors can open no connection."""
    with (tmp_path / "shop.db-lock").open("w") as frozen, open_sync_engine(f"sqlite:///{tmp_path}/shop.db") as engine:
        fcntl.flock(frozen, fcntl.LOCK_EX)
        before = set(threading.enumerate())
        for _ in range(3):
            with engine.begin():
                pass
        assert len(set(threading.enumerate()) - before) == 1

        fcntl.flock(frozen, fcntl.LOCK_UN)
        await eventually(lambda: nobody_has_the_turn(tmp_path))


@pytest.mark.anyio
@pytest.mark.parametrize("rows", [1, 2])
@pytest.mark.parametrize("returning", ["", "RETURNING text"])
async def test_a_connection_that_is_given_up_keeps_no_lock_although_a_result_is_kept(
    tmp_path: Path, rows: int, returning: str
) -> None:
    """A cancellation gives a connection up.  SQLite closes it only when no cursor has a statement any more."""
    insert = text(f"INSERT INTO notes VALUES (:text) {returning}")
    async with open_engine(f"sqlite:///{tmp_path}/shop.db") as engine, engine.connect() as connection:
        await connection.execute(WRITE)
        _kept = await connection.execute(insert, [{"text": "a"}] * rows)
        await connection.invalidate()

        with closing(sqlite3.connect(tmp_path / "shop.db", timeout=0)) as other:
            other.execute("BEGIN IMMEDIATE")


def test_a_connection_that_is_given_up_in_the_middle_of_a_statement_keeps_no_lock(tmp_path: Path) -> None:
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
            raise AssertionError("it waits")

        await eventually(lambda: nobody_has_the_turn(tmp_path))
        await write(engine)


@pytest.mark.anyio
async def test_a_killed_writer_leaves_the_queue_although_its_forked_child_lives(tmp_path: Path) -> None:
    command = [sys.executable, "-c", HOLDER, f"sqlite:///{tmp_path}/shop.db"]
    async with await anyio.open_process(command) as holder:  # the child ends when its input is closed
        assert holder.stdout is not None
        await holder.stdout.receive()
        assert not await nobody_has_the_turn(tmp_path)
        holder.kill()

        await eventually(lambda: nobody_has_the_turn(tmp_path))


@pytest.mark.anyio
async def test_a_writer_needs_no_queue_if_its_file_cannot_be_made(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "shop.db-lock").mkdir()
    async with open_engine(f"sqlite:///{tmp_path}/shop.db") as engine:
        await write(engine)

    assert "without a queue" in caplog.text


def test_a_process_whose_threads_may_be_no_real_ones_waits_in_no_queue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "gevent.monkey", sys)

    with open_sync_engine(f"sqlite:///{tmp_path}/shop.db") as engine, engine.begin() as connection:
        connection.execute(WRITE)

    assert not (tmp_path / "shop.db-lock").exists()
