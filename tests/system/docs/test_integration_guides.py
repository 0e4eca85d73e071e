"""The programs in the guides to shared topics, tables and migrating from other frameworks work as written."""

from __future__ import annotations

import re
import sqlite3
import tomllib
from contextlib import closing
from pathlib import Path
from typing import Any

import anyio
import pytest
from sqlalchemy import select
from sqlalchemy.orm import DeclarativeBase

import reliamq
from reliamq import Reliamq, Settings
from reliamq.testing import run
from tests.support.docs import BLOCKS, DOCS, commands, python, running, titled, untitled
from tests.support.waiting import wait_until

TABLES = "guides/tables.md"
HAS_INBOX = "SELECT name FROM sqlite_master WHERE name = 'reliamq_processed'"


def write_programs(page: str, folder: Path) -> None:
    for block in BLOCKS:
        if block.page == page and block.title:
            (folder / block.title).write_text(block.text)


def query(database: Path, statement: str) -> list[tuple[Any, ...]]:
    with closing(sqlite3.connect(database, timeout=60)) as connection:
        return connection.execute(statement).fetchall()


@pytest.mark.full("tutorial")
def test_the_test_of_two_services_passes(tmp_path: Path) -> None:
    write_programs("guides/sharing-topics.md", tmp_path)

    assert "1 passed" in python(tmp_path, "-m", "pytest", "test_both_services.py", "-p", "no:cacheprovider")


PLACE_ORDER = """
from sqlalchemy import create_engine
from invoice_tasks import Base, place_order

Base.metadata.create_all(create_engine("sqlite:///shop.db"))
place_order(5)
"""


@pytest.mark.full("tutorial")
def test_the_migrated_celery_task_creates_an_invoice(tmp_path: Path) -> None:
    write_programs("guides/migrating.md", tmp_path)
    (tmp_path / "reliamq.toml").write_text('broker = "embedded:///broker.db"\ndatabase = "sqlite:///shop.db"\n')
    (arguments,) = commands("guides/migrating.md", "reliamq")

    with running(tmp_path, *arguments):
        wait_until(lambda: (tmp_path / "shop.db").exists() and query(tmp_path / "shop.db", HAS_INBOX) != [])
        python(tmp_path, "-c", PLACE_ORDER)
        wait_until(lambda: query(tmp_path / "shop.db", 'SELECT "order", amount FROM invoices') == [(1, 5)])


@pytest.mark.full
@pytest.mark.anyio
@pytest.mark.parametrize("is_external", [False, True])
async def test_the_migrated_faststream_subscriber_opens_an_account_once(is_external: bool) -> None:
    page = "guides/migrating.md"
    source = titled(page, "signup_consumer.py")
    if is_external:
        source = re.sub(r"(?m)^signups = .*$", untitled(page, "python", "from reliamq import InBody"), source)
    program: dict[str, Any] = {}
    exec(compile(source, "signup_consumer.py", "exec", dont_inherit=True), program)  # noqa: S102  # our own manual

    async with run(program["app"], metadata=program["Base"].metadata, deliver_twice=True) as stage:
        await stage.publish(program["signups"], program["Signup"](user="ada"))
        await stage.settled()

        assert stage.published(program["accounts"]) == [program["AccountOpened"](user="ada")]
        async with stage.app.transaction() as session:
            assert list(await session.scalars(select(program["Account"].user))) == ["ada"]


ALEMBIC_BASE = """
from sqlalchemy.orm import DeclarativeBase

class Base(DeclarativeBase): ...
"""


@pytest.mark.full("tutorial")
def test_the_application_accepts_the_tables_that_alembic_creates(tmp_path: Path) -> None:
    python(tmp_path, "-m", "alembic", "init", "migrations")
    ini = tmp_path / "alembic.ini"
    ini.write_text(re.sub(r"(?m)^sqlalchemy.url = .*$", "sqlalchemy.url = sqlite:///shop.db", ini.read_text()))
    env = tmp_path / "migrations" / "env.py"
    metadata = ALEMBIC_BASE + untitled(TABLES, "python", "import reliamq")
    env.write_text(env.read_text().replace("target_metadata = None", metadata))

    for arguments in commands(TABLES, "alembic"):
        python(tmp_path, "-m", "alembic", *arguments)

    created = {name for (name,) in query(tmp_path / "shop.db", "SELECT name FROM sqlite_master WHERE type = 'table'")}
    assert created >= set(reliamq.metadata.tables)
    anyio.run(Reliamq(Settings(database=f"sqlite:///{tmp_path}/shop.db")).create_tables)


def test_the_prefix_and_the_schema_rename_the_tables_for_alembic() -> None:
    class Base(DeclarativeBase):
        pass

    app = Reliamq(Settings(**tomllib.loads(untitled(TABLES, "toml", "[tables]"))))
    names: dict[str, Any] = {"Base": Base, "app": app, "reliamq": reliamq}
    exec(untitled(TABLES, "python", "target_metadata"), names)  # noqa: S102  # our own manual

    assert {"billing.billing_outbox", "billing.billing_processed"} < set(names["target_metadata"][1].tables)


def test_the_page_lists_every_table() -> None:
    rows = re.findall(r"(?m)^\| (`reliamq_.*?) \|", (DOCS / TABLES).read_text("utf-8"))

    assert set(re.findall(r"\w+", " ".join(rows))) == set(reliamq.metadata.tables)
