"""`reliamq outbox parked`, `show`, `requeue` and `purge` manage the rows that the broker rejected (O5)."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing
from pathlib import Path

import anyio
import pytest
from pydantic import BaseModel
from sqlalchemy import update
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import outbox
from reliamq.database import now_seconds, open_engine
from reliamq.outbox import OutboxMessage
from reliamq.topics import Topic
from tests.integrations.cli.conftest import Run


class Order(BaseModel):
    number: int
    account: str = "ada"


orders = Topic("orders", Order, key=lambda order: order.account)
mails = Topic("mails", Order)
APP = ("--app", "orders:app")
PARK_WHILE_ASKING = """
import contextlib, sqlite3, time, reliamq.cli.commands.outbox

def park(question, yes):
    with contextlib.closing(sqlite3.connect("database.db")) as database, database:
        database.execute("UPDATE reliamq_outbox SET parked_at = ? WHERE parked_at IS NULL", [time.time() + 1])

reliamq.cli.commands.outbox.confirm = park
"""
REPORT_PEAK = """
import atexit, pathlib, tracemalloc
import reliamq.outbox, sqlalchemy.dialects.sqlite
tracemalloc.start()
atexit.register(lambda: pathlib.Path("peak").write_text(str(tracemalloc.get_traced_memory()[1])))
"""


@pytest.fixture
def parked(folder: Path) -> list[str]:
    """The ids of three parked rows. A fourth row is pending."""
    return anyio.run(_park, f"sqlite:///{folder}/database.db")


async def _park(url: str) -> list[str]:
    async with open_engine(url) as engine:
        await outbox.create_tables_async(engine)
        async with AsyncSession(engine) as session, session.begin():
            ids = [outbox.add(session, orders, Order(number=number), headers={"colour": "red"}) for number in range(4)]
        await _mark_parked(engine, ids[:3])
    return ids[:3]


async def _mark_parked(engine: AsyncEngine, ids: list[str]) -> None:
    async with engine.begin() as connection:
        statement = update(OutboxMessage).where(OutboxMessage.message_id.in_(ids))
        await connection.execute(statement.values(parked_at=now_seconds(), attempts=10, error="invalid: too odd"))


async def _park_another(url: str, id: str) -> None:
    """Park a row with this id on another topic."""
    async with open_engine(url) as engine:
        async with AsyncSession(engine) as session, session.begin():
            outbox.add(session, mails, Order(number=0), id=id)
        await _mark_parked(engine, [id])


def counts(run: Run) -> tuple[int, int]:
    """Return the numbers of pending and parked rows."""
    found = json.loads(run("outbox", "status", *APP, "--json").stdout)
    return found["waiting"], found["parked"]


def test_show_prints_all_fields_of_a_parked_row(run: Run, parked: list[str]) -> None:
    shown = json.loads(run("outbox", "show", parked[1], *APP).stdout)

    assert (shown["message"], shown["topic"], shown["key"], shown["attempts"]) == (parked[1], "orders", "ada", 10)
    assert shown["error"] == "invalid: too odd"
    assert json.loads(shown["body"]) == {"number": 1, "account": "ada"}
    assert shown["headers"] == {"colour": "red"}


@pytest.mark.full
def test_parked_rows_are_requeued_or_purged_by_id(run: Run, parked: list[str]) -> None:
    assert counts(run) == (1, 3)
    assert run("outbox", "requeue", parked[0], *APP).stdout == "1 requeued\n"
    assert counts(run) == (2, 2)
    assert run("outbox", "purge", parked[1], *APP, "--yes").stdout == "1 removed\n"
    assert counts(run) == (2, 1)
    assert run("outbox", "purge", "--all", *APP, "--yes").stdout == "1 removed\n"
    assert counts(run) == (2, 0)


def test_nothing_is_purged_without_confirmation_or_with_an_unknown_id(run: Run, parked: list[str]) -> None:
    unconfirmed = run("outbox", "purge", "--all", *APP)
    assert unconfirmed.returncode == 1
    assert "Remove 3 messages that were never sent?" in unconfirmed.stdout + unconfirmed.stderr
    wrong = run("outbox", "purge", parked[0], "nope", *APP, "--yes")
    assert wrong.returncode == 2
    assert counts(run) == (1, 3)


@pytest.mark.full
def test_an_id_selects_its_rows_in_all_topics(run: Run, parked: list[str], folder: Path) -> None:
    anyio.run(_park_another, f"sqlite:///{folder}/database.db", parked[0])

    unconfirmed = run("outbox", "purge", parked[0], *APP)
    assert "Remove 2 messages that were never sent?" in unconfirmed.stdout + unconfirmed.stderr
    assert run("outbox", "purge", parked[0], *APP, "--yes").stdout == "2 removed\n"
    assert counts(run) == (1, 2)


@pytest.mark.full
@pytest.mark.parametrize("command", [["purge", "--yes"], ["requeue"]])
def test_all_selects_only_the_topics_of_the_application(
    run: Run, parked: list[str], folder: Path, command: list[str]
) -> None:
    anyio.run(_park_another, f"sqlite:///{folder}/database.db", parked[0])

    done = run("outbox", *command, "--all", *APP)

    assert done.stdout.startswith("3 "), done.stderr
    assert "skipped 1 in topics that this application does not declare (mails)" in done.stderr
    assert json.loads(run("outbox", "show", parked[0], *APP).stdout)["topic"] == "mails"


@pytest.mark.full
@pytest.mark.parametrize("change", [("max_message_bytes=1000", "sensitive=True"), ('"orders"', '"renamed"')])
def test_the_body_of_a_sensitive_or_unknown_topic_is_shown_only_on_request(
    run: Run, parked: list[str], folder: Path, change: tuple[str, str]
) -> None:
    source = folder / "orders.py"
    source.write_text(source.read_text().replace(*change))

    hidden = run("outbox", "show", parked[1], *APP)
    revealed = run("outbox", "show", parked[1], *APP, "--reveal")

    assert json.loads(hidden.stdout)["body"] is None
    assert "--reveal" in hidden.stderr
    assert json.loads(json.loads(revealed.stdout)["body"])["number"] == 1


@pytest.mark.full
@pytest.mark.parametrize(
    "command",
    [["show", "small"], ["requeue", "--all"], pytest.param(["purge", "--all", "--yes"], marks=pytest.mark.soak)],
    ids=" ".join,
)
def test_commands_do_not_load_the_bodies_of_other_parked_rows(
    run: Run, parked: list[str], folder: Path, command: list[str]
) -> None:
    anyio.run(_park_another, f"sqlite:///{folder}/database.db", "small")
    with closing(sqlite3.connect(folder / "database.db")) as database, database:
        database.execute("UPDATE reliamq_outbox SET body = zeroblob(10000000) WHERE topic = 'orders'")
    with (folder / "orders.py").open("a") as source:
        source.write(REPORT_PEAK)

    done = run("outbox", *command, *APP, fork=False)  # a forked process runs no atexit functions

    assert done.returncode == 0, done.stderr
    assert int((folder / "peak").read_text()) < 10_000_000


def test_purge_keeps_rows_that_are_parked_during_the_confirmation_prompt(
    run: Run, parked: list[str], folder: Path
) -> None:
    with (folder / "orders.py").open("a") as source:
        source.write(PARK_WHILE_ASKING)

    done = run("outbox", "purge", "--all", *APP, "--yes")

    assert done.stdout == "3 removed\n", done.stderr
    assert counts(run) == (0, 1)
