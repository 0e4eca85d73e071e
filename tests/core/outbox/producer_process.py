"""A producer without a relay. For each line on its standard input, it commits an order in the way that the line names.

Its arguments are the URL of the database, and the tenants as JSON.
"""

import asyncio
import inspect
import json
import os
import sys
import time

import asyncpg
import psycopg
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy.orm import Session

from reliamq import Reliamq, Settings, Tenant, outbox, sync
from reliamq.database import open_sync_engine
from tests.support.outbox import Order

URL = sys.argv[1]
TENANTS = [Tenant(**values) for values in json.loads(sys.argv[2])]

app = Reliamq(Settings(broker="memory://", database=URL), **({"tenants": lambda: TENANTS} if TENANTS else {}))
orders = app.topic("orders", Order)


async def session(order, tenant):
    async with app.transaction(tenant=tenant) as session:
        outbox.add(session, orders, order)


async def native(order, tenant):
    async with app.transaction(asyncpg.Connection, tenant=tenant) as connection:
        await outbox.insert_async(connection, orders, order)


def sync_session(order, tenant):
    with sync.transaction(app, tenant=tenant) as session:
        outbox.add(session, orders, order)


def own_engine(order, _tenant):
    with open_sync_engine(URL) as engine, Session(engine) as session, session.begin():
        outbox.add(session, orders, order)


def own_connection(order, _tenant):
    with psycopg.connect(URL) as connection:
        outbox.insert(connection, orders, order)
        time.sleep(0.1)  # longer than reliamq expects a commit to take
    outbox.wake_relays()


def forked(order, tenant):
    if os.fork() == 0:
        own_engine(order, tenant)
        with psycopg.connect(URL, autocommit=True) as connection:  # `_exit` would not wait for the notification
            while connection.execute("SELECT 1 FROM reliamq_outbox").fetchone():
                time.sleep(0.05)
        os._exit(0)
    os.wait()


def django(order, _tenant):
    from django.conf import settings
    from django.db import connection, transaction

    options = conninfo_to_dict(URL)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
    settings.configure(DATABASES={"default": database})
    with transaction.atomic():
        outbox.insert(connection, orders, order)


async def main():
    async with app:
        while line := await asyncio.to_thread(sys.stdin.readline):
            way, _, tenant = line.strip().partition(" ")
            commit = globals()[way]
            arguments = Order(account=line.strip(), number=0), tenant or None
            await (commit(*arguments) if inspect.iscoroutinefunction(commit) else asyncio.to_thread(commit, *arguments))


asyncio.run(main())
