"""The quickstart's pipeline on SQLite (order, outbox, relay, worker, effect) beside the same statements in plain SQL.

One process commits orders sequentially, while `reliamq relay` and `reliamq run` run as separate processes. The time
runs from the first order to the last effect. The baselines insert the order and its outbox row, move that row to a
table of messages, and insert the processed id and the effect, on one connection with WAL and `synchronous=FULL`. They
commit once per order, or once for each of these three steps, and alternate with the pipeline.

    python -m benchmarks.pipeline [--quick]
"""

from __future__ import annotations

import asyncio
import json
import os
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine

from reliamq import idempotency, outbox

__all__ = ["measure"]

Transactions = Sequence[Sequence[str]]
"""The statements of one order, transaction by transaction."""

APP = "benchmarks.pipeline_orders"
PIPELINE = "orders a second: reliamq's pipeline in three processes"
BATCHES = "orders a second: the pipeline with batch=Batch()"
ALONE = "orders a second: the pipeline's first step alone, an AsyncSession that commits order and outbox row"
PATIENCE_SECONDS = 60.0
DURABLE = ("PRAGMA journal_mode = WAL", "PRAGMA synchronous = FULL")
TABLES = (
    "CREATE TABLE orders (number INTEGER PRIMARY KEY, account TEXT, amount INTEGER)",
    "CREATE TABLE payments (number INTEGER PRIMARY KEY, account TEXT, amount INTEGER)",
    "CREATE TABLE message (seq INTEGER PRIMARY KEY, id TEXT UNIQUE, key BLOB, type TEXT, time TEXT, body BLOB)",
)
ADD = """
INSERT INTO reliamq_outbox (
  message_id, bucket, topic, key, type, source, time, content_type, body, attempts, available_at, created_at)
VALUES (:id, :order % 64, 'orders', :key, 'OrderPlaced', 'shop', :time, 'application/json', :body, 0, 0, :now)"""
ORDER = ("INSERT INTO orders VALUES (:order, :account, :amount)", ADD)
RELAY = (
    "SELECT * FROM reliamq_outbox ORDER BY position LIMIT 1",
    "INSERT INTO message VALUES (:order, :id, :key, 'OrderPlaced', :time, :body)",
    "DELETE FROM reliamq_outbox WHERE position = :order",
)
EFFECT = (
    "SELECT * FROM message ORDER BY seq LIMIT 1",
    "INSERT INTO reliamq_processed VALUES ('orders', 'accounting', 'OrderPlaced', :id, :now + 86400)",
    "INSERT INTO payments VALUES (:order, :account, :amount)",
    "DELETE FROM message WHERE seq = :order",
)
COMMITS: dict[str, Transactions] = {
    "one commit an order": [ORDER + RELAY + EFFECT],
    "one commit a step": [ORDER, RELAY, EFFECT],
}


def measure(quick: bool = False) -> dict[str, list[float]]:
    """Return, by a label in words, a value for each round: rates, and the pipeline's rate divided by each other one."""
    rounds, seconds = (3, 1.0) if quick else (4, 2.0)
    results: dict[str, list[float]] = defaultdict(list)
    with running_pipeline() as pipeline, running_pipeline(BATCH="1") as batches, running_placer() as alone:
        for _ in range(rounds):
            results[PIPELINE].append(ours := pipeline(seconds))
            results[BATCHES].append(batches(seconds))
            results[ALONE].append(alone(seconds / 5))
            for name, rate in plain_rates(seconds / 5):
                results[f"orders a second: {name}"].append(rate)
                results[f"ratio of the pipeline to {name}"].append(ours / rate)
    return dict(sorted(results.items(), key=lambda item: item[0].startswith("ratio")))


# --- reliamq -------------------------------------------------------------------------------------------------------


@contextmanager
def running_pipeline(**variables: str) -> Iterator[Callable[[float], float]]:
    """Start the processes, and give a function that places orders for some seconds and returns the orders a second."""
    command = str(Path(sys.executable).with_name("reliamq"))
    with application_folder() as folder, ExitStack() as stack:
        for role in ("run", "relay"):
            stack.enter_context(running(folder, command, role, f"{APP}:app", "--log-level", "warning", **variables))
        placer = stack.enter_context(running(folder, sys.executable, "-m", APP))
        pipeline = partial(run_orders, placer, stack.enter_context(closing(sqlite3.connect(folder / "orders.db"))))
        for seconds in (0.0, 0.3):  # until all processes have started, and have compiled their statements
            pipeline(seconds)
        yield pipeline


@contextmanager
def running_placer() -> Iterator[Callable[[float], float]]:
    """Do the same without relay and worker.  No pipeline can be faster than that."""
    with application_folder() as folder, running(folder, sys.executable, "-m", APP) as placer:
        place(placer, 0.0)
        yield lambda seconds: place(placer, seconds) / seconds


@contextmanager
def application_folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as name:
        create_database(Path(name) / "orders.db")
        Path(name, "reliamq.toml").write_text('broker = "embedded:///broker.db"\ndatabase = "sqlite:///orders.db"\n')
        yield Path(name)


@contextmanager
def running(folder: Path, *command: str, **variables: str) -> Iterator[subprocess.Popen[str]]:
    """Run a process in a folder, without the settings that the environment may have.  variables: for the process."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("RELIAMQ_", "BATCH"))}
    paths = [*environment.get("PYTHONPATH", "").split(os.pathsep), str(Path(__file__).parent.parent)]
    environment |= {**variables, "PYTHONPATH": os.pathsep.join(os.path.abspath(path) for path in paths if path)}
    pipe = subprocess.PIPE
    process = subprocess.Popen(command, cwd=folder, env=environment, stdin=pipe, stdout=pipe, text=True)
    with process:
        try:
            yield process
        finally:
            process.terminate()


def place(placer: subprocess.Popen[str], seconds: float) -> int:
    """Let orders be placed for some seconds, and return how many."""
    assert placer.stdin is not None
    assert placer.stdout is not None
    print(seconds, file=placer.stdin, flush=True)
    return int(placer.stdout.readline())


def run_orders(placer: subprocess.Popen[str], database: sqlite3.Connection, seconds: float) -> float:
    """Let orders be placed for some seconds, wait until all are paid, and return the orders a second."""
    before, began = paid(database), time.monotonic()
    placed = place(placer, seconds)
    while paid(database) < before + placed:
        if time.monotonic() > began + PATIENCE_SECONDS:
            raise TimeoutError(f"{paid(database) - before} of {placed} orders were paid in {PATIENCE_SECONDS:g} s")
        time.sleep(0.01)
    return placed / (time.monotonic() - began)


def paid(database: sqlite3.Connection) -> int:
    return int(database.execute("SELECT count(*) FROM payments").fetchall()[0][0])


def create_database(path: Path) -> Path:
    engine = create_engine(f"sqlite:///{path}")
    with engine.begin() as connection:
        for statement in (*DURABLE, *TABLES):
            connection.exec_driver_sql(statement)
    outbox.create_tables(engine)
    idempotency.create_tables(engine)
    engine.dispose()
    return path


# --- plain SQL -----------------------------------------------------------------------------------------------------


def plain_rates(seconds: float) -> Iterator[tuple[str, float]]:
    """Let each plain program run for some seconds in a new file, and yield its name and its orders a second."""
    clients: dict[str, Callable[[Path, Transactions, Orders], None]] = {
        "sqlite3": with_sqlite3,
        "SQLAlchemy's text SQL": with_sqlalchemy,
        "async SQLAlchemy's text SQL": lambda *arguments: asyncio.run(with_async_sqlalchemy(*arguments)),
    }
    for client, run in clients.items():
        for commits, transactions in COMMITS.items():
            with tempfile.TemporaryDirectory() as folder:
                orders = Orders(seconds)
                run(create_database(Path(folder) / "plain.db"), transactions, orders)
                yield f"{client}, {commits}", orders.rate


class Orders:
    """Yields the parameters of one order after another for some seconds.  rate: how many were taken in a second."""

    def __init__(self, seconds: float) -> None:
        self._seconds, self.rate = seconds, 0.0

    def __iter__(self) -> Iterator[dict[str, Any]]:
        yield parameters_of(1)  # it is not counted, because its statements are compiled
        began, done = time.monotonic(), 0
        while time.monotonic() < began + self._seconds:
            done += 1
            yield parameters_of(1 + done)
        self.rate = done / (time.monotonic() - began)


def parameters_of(number: int) -> dict[str, Any]:
    account, now = f"account-{number % 1000}", datetime.now(UTC)
    order = {"order": number, "account": account, "amount": 5}
    message = {"id": f"{time.time_ns():x}{uuid.uuid4().hex[:20]}", "key": account.encode(), "time": now.isoformat()}
    return {**order, **message, "body": json.dumps(order).encode(), "now": now.timestamp()}


def with_sqlite3(path: Path, transactions: Transactions, orders: Orders) -> None:
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        for pragma in DURABLE:
            connection.execute(pragma)
        for order in orders:
            for statements in transactions:
                connection.execute("BEGIN IMMEDIATE")
                for statement in statements:
                    connection.execute(statement, order).fetchall()
                connection.execute("COMMIT")


def with_sqlalchemy(path: Path, transactions: Transactions, orders: Orders) -> None:
    engine = create_engine(f"sqlite:///{path}")
    with engine.connect() as connection:
        run_text(connection, transactions, orders)
    engine.dispose()


async def with_async_sqlalchemy(path: Path, transactions: Transactions, orders: Orders) -> None:
    engine = create_async_engine(f"sqlite+aiosqlite:///{path}")
    async with engine.connect() as connection:
        await connection.run_sync(run_text, transactions, orders)
    await engine.dispose()


def run_text(connection: Any, transactions: Transactions, orders: Orders) -> None:
    prepared = [[text(statement) for statement in statements] for statements in transactions]
    for pragma in DURABLE:
        connection.exec_driver_sql(pragma).close()
    for order in orders:
        for statements in prepared:
            for statement in statements:
                if (result := connection.execute(statement, order)).returns_rows:
                    result.all()
            connection.commit()


if __name__ == "__main__":
    for label, values in measure(quick="--quick" in sys.argv).items():
        print(f"{label:100} {statistics.median(values):>9,.2f}  ({min(values):,.2f} to {max(values):,.2f})")
