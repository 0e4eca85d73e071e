"""The service with reliamq. As a program, it is the producer. The last release also imports this module."""

import asyncio

from sqlalchemy.ext.asyncio import AsyncSession

from benchmarks.orders import Order
from benchmarks.ordinary.workload import INSERT_EFFECT, INSERT_ORDER, produce, topic_names
from reliamq import Reliamq, outbox

app = Reliamq()
topics = {name: app.topic(name, Order, key=lambda order: order.account) for name in topic_names()}


async def apply(order: Order, session: AsyncSession) -> None:
    await session.execute(INSERT_EFFECT, {"number": order.number})


for topic in topics.values():
    app.handler(topic, group=topic.name, effects="transaction")(apply)


async def place(topic: str, order: Order) -> None:
    async with app.transaction() as session:
        await session.execute(INSERT_ORDER, {"number": order.number})
        outbox.add(session, topics[topic], order)


async def main() -> None:
    async with app:
        await produce(place)


if __name__ == "__main__":
    asyncio.run(main())
