"""Produces a steady load, and records each commit and each confirmation.

It adds no timeout of its own, so a call that hangs inside reliamq shows as a stall.
"""

import itertools
import logging
import os

import anyio

from reliamq import BrokerUnavailable, Rejected, Unconfirmed
from tests.support.load import RATE, keep_rate
from tests.system.chaos.workload.application import Event, Reminder, app, clicks, reminders
from tests.system.chaos.workload.streams import KEYS, LOAD_SWITCH, append_record, next_number
from tests.system.chaos.workload.transactions import DATABASE_ERRORS, DELAY, TRANSACTIONS, Cancelled, commit_prepaid

INTERVAL_SECONDS = 2 if RATE else 0.6
ROLL_BACK_EVERY = 19

logger = logging.getLogger("producer")


async def place_orders():
    transactions = itertools.cycle(TRANSACTIONS)
    place_order = next(transactions)

    for count, key in enumerate(itertools.cycle(KEYS), start=1):
        order = Event(number=next_number(), key=key)
        try:
            await place_order(order, count % ROLL_BACK_EVERY == 0)
        except Cancelled:
            append_record("produced", "rolled-back", order.number, key)
        except DATABASE_ERRORS as error:
            logger.warning("order %s failed in %s: %.200r", order.number, place_order.__name__, error)
        else:
            append_record("produced", "order", order.number, key)
            # Only a commit moves on, so a driver that does not recover from a fault shows as a stall.
            place_order = next(transactions)

        await anyio.sleep(INTERVAL_SECONDS)


async def place_prepaid_order(key):
    """A failure ends the producer and so fails the cell: a fault of the broker must not affect a commit."""
    order = Event(number=next_number(), key=key)
    await commit_prepaid(order)
    append_record("produced", "order", order.number, key)


async def place_prepaid_orders():
    while not await anyio.Path(os.environ["CHAOS_RECORDS"], LOAD_SWITCH).exists():
        await anyio.sleep(0.2)
    await keep_rate(place_prepaid_order)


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
        if RATE:
            tasks.start_soon(place_prepaid_orders)


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s %(message)s")
    anyio.run(main)
