"""The programs of the guides to publishing and consuming work as written."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import textwrap
import tomllib
from pathlib import Path

from sqlalchemy import text

from reliamq import idempotency, outbox
from reliamq.database import open_sync_engine
from reliamq.settings import load_settings
from tests.support.docs import (
    BLOCKS,
    COMMAND,
    commands,
    folder as folder,
    python,
    reliamq,
    titled,
    untitled,
)


def test_a_message_and_a_file_are_published_as_the_pages_say(folder: Path) -> None:
    assert python(folder, "announce.py") == "stored\n"

    (console,) = (block.text for block in BLOCKS if block.page == "reference/commands.md")
    write, publish = COMMAND.findall(console)
    subprocess.run(["/bin/bash", "-c", write], cwd=folder, check=True)
    done = reliamq(folder, *shlex.split(publish)[1:])
    assert (done.returncode, "1" in done.stdout + done.stderr) == (0, True), done


DRIVER = """
    from datetime import timedelta
    import anyio
    import shop
    from shop import OrderCancelled, OrderPlaced, app, orders

    said = []
    shop.print = lambda line: (print(line), said.append(line))

    async def main():
        stop = anyio.Event()
        async with app:
            LOCK
            await orders.publish(OrderPlaced(order=1, account="ada", amount=5))
            await orders.publish(OrderCancelled(order=2, account="ada"))
            for number in (3, 4):
                await orders.publish(OrderPlaced(order=number, account="eve", amount=-1), id=f"order-{number}")
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(app.run_worker, stop)
                tasks.start_soon(app.run_relay, stop)
                async with app.dead_letters() as desk:
                    while len(said) < 6 or len(await desk.list()) < 2:
                        await anyio.sleep(0.05)
                stop.set()

    anyio.run(main)
"""
PARK = """
    import anyio
    from pydantic import BaseModel
    from sqlalchemy import update
    from sqlalchemy.ext.asyncio import AsyncSession
    from reliamq import outbox
    from reliamq.outbox import OutboxMessage
    from reliamq.database import now_seconds, open_engine
    from shop import OrderPlaced, app, orders

    async def main():
        async with open_engine(app.settings.database) as engine, AsyncSession(engine) as session, session.begin():
            for number in (5, 6):
                outbox.add(session, orders, OrderPlaced(order=number, account="eve", amount=1), id=f"order-{number}")
            await session.flush()
            await session.execute(update(OutboxMessage).values(parked_at=now_seconds(), attempts=10, error="refused"))

    anyio.run(main)
"""


def test_the_shop_does_its_work_and_what_failed_there_is_found_and_sent_again(folder: Path) -> None:
    """With the settings of their page."""
    keep = untitled("operations/dead-letters.md", "toml", "[outbox]").splitlines()[1]
    settings = re.sub(r'^keep = "0s"', keep, titled("reference/settings.md", "reliamq.toml"), flags=re.M)
    (folder / "reliamq.toml").write_text(settings)
    lock = textwrap.indent(untitled("guides/handlers.md", "python", "async with app.lock"), " " * 12).strip()
    (folder / "driver.py").write_text(textwrap.dedent(DRIVER.replace("LOCK", lock)))
    (folder / "park.py").write_text(textwrap.dedent(PARK))

    said = re.sub(r"mail \d+", "mail TOKEN", python(folder, "driver.py"))
    assert sorted(said.splitlines()) == sorted(
        [
            *("opening", "nobody else writes it now", "OrderPlaced done, attempt 1", "order 2 is cancelled"),
            *("OrderCancelled done, attempt 1", "mail TOKEN: ada: -5", "BalanceChanged done, attempt 1", "closing"),
        ]
    )
    python(folder, "park.py")
    for arguments in commands("operations/dead-letters.md", "reliamq"):
        done = reliamq(folder, *arguments)
        assert done.returncode == 0, (arguments, done.stderr)
    left = reliamq(folder, "dead-letters", "list", "--app", "shop:app", "--json")
    assert json.loads(left.stdout) == []
    status = reliamq(folder, "outbox", "status", "--app", "shop:app", "--json")
    assert [json.loads(status.stdout)[name] for name in ("parked", "waiting")] == [0, 2]  # requeued, and replayed


def test_parts_of_programs_run(tmp_path: Path) -> None:
    parts = [
        "from reliamq import Backoff\n",
        untitled("guides/retries.md", "python", "patient"),
        titled("guides/schema-evolution.md", "before.py"),
        "print(patient.attempts, orders.message(OrderPlaced(order=1)).type)\n",
    ]

    assert python(tmp_path, "-c", "".join(parts)) == "20 order-placed\n"


def test_a_message_is_added_beside_rows_of_the_caller(folder: Path) -> None:
    part = textwrap.indent(untitled("guides/publishing.md", "python", "async with session.begin()"), " " * 8)
    program = f"""
import anyio
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from orders import OrderPlaced, app, orders
from reliamq import outbox
from reliamq.database import open_engine

class Base(DeclarativeBase): ...

class Order(Base):
    __tablename__ = "orders"
    number: Mapped[int] = mapped_column(primary_key=True)

async def main():
    order, placed = Order(number=1), OrderPlaced(order=1, account="ada", amount=5)
    await app.create_tables()
    async with open_engine(app.settings.database) as engine, AsyncSession(engine) as session:
        async with engine.begin() as connection:
            await connection.run_sync(Base.metadata.create_all)
{part}
        async with app.outbox_store() as store:
            print((await store.status()).waiting)

anyio.run(main)
"""
    (folder / "add.py").write_text(program)

    assert python(folder, "add.py") == "1\n"


def test_what_a_page_sets_is_a_setting() -> None:
    leases = tomllib.loads(untitled("guides/retries.md", "toml", "leases"))

    assert load_settings(**leases).leases == "redis://r1"


def test_postgresql_takes_what_the_outbox_page_says_of_autovacuum(postgresql_url: str) -> None:
    with open_sync_engine(postgresql_url) as engine:
        outbox.create_tables(engine)
        idempotency.create_tables(engine)
        for table in ("reliamq_outbox", "reliamq_processed"):
            with engine.begin() as connection:
                connection.execute(
                    text(untitled("guides/publishing.md", "sql", "ALTER").replace("reliamq_outbox", table))
                )
