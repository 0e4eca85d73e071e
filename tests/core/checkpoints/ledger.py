"""An application whose transactional handler writes one row for each message."""

import logging
import re
from contextlib import asynccontextmanager, suppress
from datetime import datetime, timedelta
from functools import partial

import anyio
from pydantic import BaseModel
from sqlalchemy import Column, Integer, MetaData, Table, delete, insert, select, text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, BrokerUnavailable, Rejected, Reliamq, RetryAfter, Unconfirmed, outbox
from reliamq.app import databases_of
from reliamq.database import open_sync_engine
from reliamq.history.reconciliation.losses import read_losses
from reliamq.settings import Settings
from tests.support.waiting import eventually

NO_EFFECT = -1
effects = Table(
    "effects", MetaData(), Column("position", Integer, primary_key=True), Column("number", Integer, nullable=False)
)


class Payment(BaseModel):
    number: int


class Ledger:
    """Each call of `running` starts a new application, which shares no memory with the previous one."""

    def __init__(self, broker_url, database_url):
        self._database_url = database_url
        self._settings = Settings(
            broker=broker_url,
            database=database_url,
            durability="development",
            outbox={"keep": "1h"},
            relay={"poll": 0.2},
        )
        self.blocked = False
        with open_sync_engine(database_url) as engine:
            effects.create(engine, checkfirst=True)

    @asynccontextmanager
    async def running(self, *, worker=True, relay=False):
        self.app = Reliamq(self._settings)
        self.payments = self.app.topic("payments", Payment, key=lambda payment: "account")

        @self.app.handler(self.payments, group="ledger", effects="transaction", retry=Backoff(attempts=1000))
        async def book(payment: Payment, session: AsyncSession) -> None:
            if self.blocked:
                raise RetryAfter(timedelta(seconds=0.5), keep_order=True)
            if payment.number != NO_EFFECT:
                await session.execute(insert(effects).values(number=payment.number))

        stop = anyio.Event()
        async with self.app, anyio.create_task_group() as tasks:
            if worker:
                tasks.start_soon(self.app.run_worker, stop)
            if relay:
                tasks.start_soon(self.app.run_relay, stop)
            yield
            stop.set()

    async def publish(self, numbers):
        """Publish directly, and repeat each message until a restarting broker confirms it."""
        for number in numbers:
            await eventually(partial(self._is_confirmed, number))

    async def _is_confirmed(self, number):
        try:
            await self.payments.publish(Payment(number=number), id=str(number))
        except BrokerUnavailable, Rejected, Unconfirmed:
            return False
        return True

    async def add_to_outbox(self, numbers, **options):
        async with self.app.transaction() as session:
            for number in numbers:
                outbox.add(session, self.payments, Payment(number=number), id=str(number), **options)

    async def booked(self):
        return await anyio.to_thread.run_sync(self._booked)

    def _booked(self):
        with open_sync_engine(self._database_url) as engine, engine.connect() as connection:
            return list(connection.scalars(select(effects.c.number).order_by(effects.c.position)))

    async def wait_until_booked(self, number):
        async def is_booked():
            return number in await self.booked()

        await eventually(is_booked)

    async def wait_until_idle(self):
        """Wait until the broker has stored every acknowledgement."""

        async def is_idle():
            return [group.unfinished for group in await self.groups()] == [0]

        await eventually(is_idle)

    async def wait_until_sent(self):
        async def is_sent():
            return not (await store.status()).waiting

        async with self.app.outbox_store() as store:
            await eventually(is_sent)
            assert (await store.status()).parked == 0

    async def groups(self):
        """Return the status of the groups, or nothing while the broker is unavailable."""
        try:
            return (await self.app.status()).groups
        except BrokerUnavailable:
            return []

    async def servers_with_losses(self):
        async with databases_of(self.app) as databases:
            return [loss.server async for loss in read_losses(databases)]

    async def checkpoint(self):
        async with self.app.backend.checkpoints() as checkpoints:
            return (await checkpoints.read([("payments", "ledger")]))[0]

    async def wait_for_checkpoint_above(self, value):
        async def is_above():
            return await self.checkpoint() > value

        await eventually(is_above)

    async def wait_for_checkpoints(self, count):
        """Keep the group busy with messages that have no effect, until it has written this many more checkpoints."""

        async def publish_unless_above(value):
            if await self.checkpoint() > value:
                return True

            with suppress(BrokerUnavailable, Rejected, Unconfirmed):
                await self.payments.publish(Payment(number=NO_EFFECT))
            await anyio.sleep(0.3)  # limits the rate of messages
            return False

        for _ in range(count):
            await eventually(partial(publish_unless_above, await self.checkpoint()))

    async def forget_effects(self):
        """Remove all effects together with their inbox rows, as a restore of the database does."""
        async with self.app.transaction() as session:
            await session.execute(delete(effects))
            await session.execute(text("DELETE FROM reliamq_processed"))


def loss_reports(caplog, server="broker"):
    errors = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
    return [error for error in errors if f"the {server} has lost data" in error and "reconcile --repair" in error]


def since_of(report):
    return datetime.fromisoformat(re.search(r"between (\S+) and", report)[1])


async def wait_for_loss_report(caplog, server="broker"):
    reports = await eventually(lambda: loss_reports(caplog, server), describe=lambda: "no error names the loss")
    return reports[0]
