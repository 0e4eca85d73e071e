"""An application with two groups whose effects an independent checker can read, and brokers that can lose data."""

import shutil
import sqlite3
from collections import Counter
from contextlib import asynccontextmanager, closing
from datetime import timedelta

import anyio
import nats
import psycopg
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, BrokerUnavailable, Reliamq, RetryAfter, outbox
from reliamq.settings import Settings
from reliamq_kafka.settings import read_settings
from reliamq_kafka.wire.admin import open_admin
from tests.support.waiting import eventually

GROUPS = ("ledger", "mail")
INSERT_EFFECT = text("INSERT INTO effects VALUES (:group, :number)")


class Order(BaseModel):
    number: int
    key: str


class Shop:
    """Each method starts a new application, as a new process would. The id of an order's message is its number.

    Attributes:
        retries: The numbers of the orders that the group `ledger` retries, and whether their retries are blocking.
        attempted: The numbers of the orders that it has retried.
    """

    def __init__(self, broker_url, folder, topic, **settings):
        self.topic = topic
        self.retries = {}
        self.attempted = set()
        self._sent = set()
        self._path = folder / "shop.db"
        self._settings = Settings(
            broker=broker_url,
            database=f"sqlite:///{self._path}",
            durability="development",
            outbox={"keep": "1h"},
            relay={"poll": 0.1},
            **settings,
        )
        with closing(sqlite3.connect(self._path)) as connection:
            connection.execute("CREATE TABLE effects (group_name text, number integer)")

    def app(self):
        app = Reliamq(self._settings)
        orders = app.topic(self.topic, Order, key=lambda order: order.key)

        @app.handler(orders, group="ledger", effects="transaction", retry=Backoff(attempts=100))
        async def book(order: Order, session: AsyncSession) -> None:
            if order.number in self.retries:
                self.attempted.add(order.number)
                raise RetryAfter(timedelta(hours=1), keep_order=self.retries[order.number])
            await session.execute(INSERT_EFFECT, {"group": "ledger", "number": order.number})

        @app.handler(orders, group="mail", effects="transaction")
        async def send_mail(order: Order, session: AsyncSession) -> None:
            await session.execute(INSERT_EFFECT, {"group": "mail", "number": order.number})

        return app

    @asynccontextmanager
    async def running_worker(self, *groups):
        stop = anyio.Event()
        async with self.app() as app, anyio.create_task_group() as tasks:
            tasks.start_soon(lambda: app.run_worker(stop, groups=groups))
            yield app
            stop.set()

    @asynccontextmanager
    async def running_relay(self):
        stop = anyio.Event()
        async with self.app() as app, anyio.create_task_group() as tasks:
            tasks.start_soon(app.run_relay, stop)
            yield app
            async with app.outbox_store() as store:

                async def is_empty():
                    return not (await store.status()).waiting

                await eventually(is_empty)
            stop.set()

    async def send(self, numbers, key=None):
        """Commit orders, and wait until the broker has confirmed their messages."""
        async with self.running_relay() as app, app.transaction() as session:
            for number in numbers:
                order = Order(number=number, key=key or f"account-{number}")
                outbox.add(session, app.topics[self.topic], order, id=str(number))
        self._sent.update(numbers)

    async def drain(self, *groups):
        """Run a worker until the broker has nothing more for these groups."""
        groups = groups or GROUPS
        async with self.running_worker(*groups) as app:

            async def is_drained():
                try:
                    statuses = (await app.status()).groups
                except BrokerUnavailable:  # it has just restarted
                    return False
                idle = {status.group for status in statuses if not status.unfinished and not status.oldest_seconds}
                return idle >= set(groups)

            await eventually(is_drained)

    async def wait_for_effects(self, numbers, *groups):
        wanted = {(group, str(number)) for group in groups or GROUPS for number in numbers}

        async def has_effects():
            return wanted.isdisjoint(await self.without_effect())

        await eventually(has_effects)

    async def reconcile(self, **options):
        return await self.app().reconcile(**options)

    async def reconcile_until(self, condition=lambda result: not result.unknown, **options):
        """Repeat the reconciliation until its result satisfies the condition. By default, no message is unknown."""
        results = []

        async def is_satisfied():
            results.append(await self.reconcile(**options))
            return condition(results[-1])

        await eventually(is_satisfied, describe=lambda: results[-1:])
        return results[-1]

    # --- the independent checker, which reads only the table of effects ---

    async def effects(self):
        def read():
            with closing(sqlite3.connect(self._path, timeout=60)) as connection:
                return Counter((group, str(number)) for group, number in connection.execute("SELECT * FROM effects"))

        return await anyio.to_thread.run_sync(read)

    async def without_effect(self):
        return {(group, str(number)) for group in GROUPS for number in self._sent} - (await self.effects()).keys()


def missing_in(reconciliation):
    return {(totals.group, message_id) for totals in reconciliation.groups for message_id in totals.missing_ids}


# --- destructive operations on a broker from `tests.support.servers.restorable*` ---


def _postgresql(server):
    return psycopg.connect("postgresql://" + server.url.partition("://")[2].partition("?")[0], autocommit=True)


def wipe(name, server, folder):
    """Delete all of a broker's data."""
    if name == "embedded":
        for path in folder.glob("broker.db*"):
            path.unlink()
    elif name == "nats":
        server.stop()
        shutil.rmtree(server.data)
        server.start()
    elif name == "postgresql":
        with _postgresql(server) as connection:
            connection.execute("DROP TABLE reliamq_share, reliamq_record, reliamq_note")
    else:
        server.wipe()


async def delete_messages(name, server, folder, topic):
    """Delete a topic's messages with the broker's own commands, and keep its groups."""
    if name == "embedded":
        with closing(sqlite3.connect(folder / "broker.db")) as connection, connection:
            connection.execute("DELETE FROM message")
    elif name == "postgresql":
        with _postgresql(server) as connection:
            connection.execute("DELETE FROM reliamq_record")
    elif name == "nats":
        async with await nats.connect(server.url.partition("?")[0]) as client:
            await client.jetstream(timeout=30).purge_stream(f"reliamq-topic-{topic}")
    elif name == "kafka":
        async with open_admin(read_settings(server.url, {})) as admin:
            await admin.delete_before(topic, {log.partition: log.end for log in await admin.logs(topic)})
    elif name == "rabbitmq":
        for queue in [f"{group}@{topic}/{number}" for group in GROUPS for number in range(2)]:
            server.cluster.evaluate(
                f'{{ok, Q}} = rabbit_amqqueue:lookup(rabbit_misc:r(<<"/">>, queue, <<"{queue}">>)), '
                "{ok, _} = rabbit_amqqueue:purge(Q)"
            )
    else:
        for number in range(2):
            server.server("XTRIM", f"reliamq:{{{topic}/{number}}}", "MAXLEN", 0)
