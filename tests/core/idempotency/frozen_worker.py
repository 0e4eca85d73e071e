"""Services with default settings, for processes that a test freezes."""

import os
import signal
import threading
import time
from contextlib import asynccontextmanager, nullcontext
from datetime import timedelta

import anyio
import asyncpg
import psycopg
from pydantic import BaseModel
from sqlalchemy import Engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import Batch, RateLimit, Reliamq, outbox
from reliamq.settings import Settings
from tests.support.outbox import running
from tests.support.waiting import eventually, wait_until


class Entry(BaseModel):
    account: int

    @property
    def statement(self):
        return f"UPDATE account SET balance = balance + 1 WHERE name = '{self.account}'"


def create_app(broker, database, kind, seconds, may_commit=lambda: True, **settings):
    """Return an application with two topics that change the same accounts.

    Each handler keeps its transaction open for `seconds`, and then until `may_commit` returns True.
    """
    app = Reliamq(Settings(broker=broker, database=database, **settings))

    async def with_session(entry: Entry, session: AsyncSession):
        await session.execute(text(entry.statement))
        await anyio.sleep(seconds)
        await eventually(may_commit)

    def with_sync_session(entry: Entry, session: Session):
        session.execute(text(entry.statement))
        time.sleep(seconds)
        wait_until(may_commit)

    async def with_asyncpg(entry: Entry, connection: asyncpg.Connection):
        await connection.execute(entry.statement)
        await anyio.sleep(seconds)
        await eventually(may_commit)

    def with_psycopg(entry: Entry, connection: psycopg.Connection):
        connection.execute(entry.statement)
        time.sleep(seconds)
        wait_until(may_commit)

    handler = {"def": with_sync_session, "asyncpg": with_asyncpg, "psycopg": with_psycopg}.get(kind, with_session)
    for name in ("deposits", "interest"):
        topic = app.topic(name, Entry, key=lambda entry: str(entry.account))
        app.handler(topic, group="books", effects="transaction", batch=Batch() if kind == "batch" else None)(handler)
    return app


def work(broker, database, kind, seconds):
    """Run a worker whose handlers wait for SIGCONT. Those of a batch do not, because they run one after another."""
    resumed = threading.Event()
    signal.signal(signal.SIGCONT, lambda *_: resumed.set())

    async def main():
        # One connection is reserved for the second topic, and the first must lock as many rows as a whole default pool
        size = Settings().database_pool_size + 1
        app = create_app(
            broker, database, kind, seconds, lambda: kind == "batch" or resumed.is_set(), database_pool_size=size
        )
        async with app:
            await app.run_worker(anyio.Event())

    anyio.run(main)


@asynccontextmanager
async def use_feature(broker, database, feature, handled):
    """Send and handle a message in a way that needs one of reliamq's own tables."""
    app = Reliamq(Settings(broker=broker, database=database))
    deposits = app.topic("deposits", Entry, key=lambda entry: str(entry.account))
    rate = RateLimit(100, timedelta(seconds=1)) if feature == "rate" else None

    @app.handler(deposits, group="books", effects="lease" if feature == "lease" else "repeatable", rate=rate)
    async def book(entry: Entry):
        async with app.lock("books") if feature == "lock" else nullcontext():
            handled.append(entry)

    async with app, running(app.run_worker, app.run_relay):
        if feature == "relay":
            async with app.transaction() as session:
                outbox.add(session, deposits, Entry(account=1))
        else:
            await deposits.publish(Entry(account=1), id="one")
        yield


def freeze_in(broker, database, feature):
    """Run `use_feature`, and stop this process after the feature's first write, before its commit."""
    statement_start, parameter = {
        "lease": ("INSERT INTO reliamq_lease", "'one'"),
        "lock": ("INSERT INTO reliamq_lock", "'books'"),
        "rate": ("INSERT INTO reliamq_lock", "reliamq-rate/"),
        "relay": ("UPDATE reliamq_outbox_lease", ""),
    }[feature]

    @event.listens_for(Engine, "after_cursor_execute")
    def freeze(_connection, cursor, statement, parameters, *_):
        if statement.startswith(statement_start) and parameter in str(parameters) and cursor.rowcount:
            os.write(1, b"frozen")
            os.kill(os.getpid(), signal.SIGSTOP)

    async def main():
        async with use_feature(broker, database, feature, []):
            await anyio.sleep_forever()

    anyio.run(main)
