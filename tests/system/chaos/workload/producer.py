"""Produces a steady load, and records each commit and each confirmation.

It adds no timeout of its own, so a call that hangs inside reliamq shows as a stall.
"""

import itertools
import logging
from datetime import timedelta

import anyio
from sqlalchemy import text
from sqlalchemy.exc import SQLAlchemyError

from reliamq import BrokerUnavailable, Rejected, Unconfirmed, outbox
from tests.system.chaos.workload.application import Event, Reminder, app, clicks, orders, reminders
from tests.system.chaos.workload.streams import KEYS, append_record, next_number

INTERVAL_SECONDS = 0.6
DELAY = timedelta(seconds=3)
ROLL_BACK_EVERY = 19

# A commit with an unknown outcome may still be running. The lock keeps the next order of its key behind it.
LOCK_KEY = text("SELECT pg_advisory_xact_lock(hashtext(:key))")
INSERT_ORDER = text("INSERT INTO orders VALUES (:number, :key)")

logger = logging.getLogger("producer")


class Cancelled(Exception):
    """Rolls an order back. Its messages must have no effect."""


async def place_order(order, *, roll_back):
    async with app.transaction() as session:
        await session.execute(LOCK_KEY, {"key": order.key})
        await session.execute(INSERT_ORDER, order.model_dump())
        outbox.add(session, orders, order)
        outbox.add(session, reminders, Reminder(stream="delayed-outbox", **order.model_dump()), delay=DELAY)

        if roll_back:
            await session.flush()
            raise Cancelled


async def place_orders():
    for count, key in enumerate(itertools.cycle(KEYS), start=1):
        order = Event(number=next_number(), key=key)
        try:
            await place_order(order, roll_back=count % ROLL_BACK_EVERY == 0)
        except Cancelled:
            append_record("produced", "rolled-back", order.number, key)
        except (SQLAlchemyError, OSError) as error:
            logger.warning("order %s failed: %.200r", order.number, error)
        else:
            append_record("produced", "order", order.number, key)

        await anyio.sleep(INTERVAL_SECONDS)


async def publish_until_confirmed(stream, topic, event, delay=None):
    while True:
        try:
            await topic.publish(event, id=f"{stream}-{event.number}", delay=delay)
        except (BrokerUnavailable, Rejected, Unconfirmed) as error:
            logger.warning("%s %s failed: %.200r", stream, event.number, error)
            await anyio.sleep(INTERVAL_SECONDS)
        else:
            append_record("produced", stream, event.number, event.key)
            return


async def publish_clicks():
    for key in itertools.cycle(KEYS):
        await publish_until_confirmed("direct", clicks, Event(number=next_number(), key=key))
        await anyio.sleep(INTERVAL_SECONDS)


async def publish_reminders():
    while True:
        reminder = Reminder(stream="delayed-direct", number=next_number(), key="")
        await publish_until_confirmed(reminder.stream, reminders, reminder, DELAY)
        await anyio.sleep(2)


async def main():
    async with app, anyio.create_task_group() as tasks:
        await app.declare()
        append_record("produced", "started", 0, "")

        tasks.start_soon(place_orders)
        tasks.start_soon(publish_clicks)
        tasks.start_soon(publish_reminders)


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s %(message)s")
    anyio.run(main)
