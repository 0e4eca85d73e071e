"""reliamq's job in a service with further topics. The last release also imports this module."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cached_property

from sqlalchemy.ext.asyncio import AsyncSession

from benchmarks.job.implementations.reliamq import ReliamqJob
from benchmarks.job.implementations.shared import SESSION_PROCESSED
from benchmarks.job.workload import IDLE_TOPICS, QUIET_SECONDS, PlaceOrder
from benchmarks.orders import Order, order
from reliamq import Reliamq, outbox


class IdleTopicsJob(ReliamqJob):
    """Each further topic gets one message before the turn, which proves that its subscription has started."""

    ready_query = f"""
        SELECT ({ReliamqJob.ready_query}) AND count(*) = {IDLE_TOPICS}
            AND max(pg_xact_commit_timestamp(xmin)) < now() - interval '{QUIET_SECONDS} s'
        FROM processed
    """

    @cached_property
    def app(self) -> Reliamq:
        app = super().app
        names = [f"{self.servers.topic}-idle-{number}" for number in range(IDLE_TOPICS)]
        self._idle_topics = [app.topic(name, Order, key=lambda order: order.account) for name in names]
        for topic in self._idle_topics:
            app.handler(topic, group="bench", effects="transaction")(record)
        return app

    @asynccontextmanager
    async def producer(self) -> AsyncIterator[PlaceOrder]:
        async with super().producer() as place:
            async with self.app.transaction() as session:
                for number, topic in enumerate(self._idle_topics):
                    outbox.add(session, topic, order(number))
            yield place


async def record(order: Order, session: AsyncSession) -> None:
    await session.execute(SESSION_PROCESSED, {"number": order.number})
