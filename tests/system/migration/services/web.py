"""The shop's web process. It places orders until SIGTERM, and exits with an error if a transaction fails."""

import asyncio
import fcntl
import logging
import random
import signal
import sys
from datetime import timedelta
from pathlib import Path

from reliamq import Rejected, Unconfirmed
from reliamq.telemetry.logs import JsonFormatter
from tests.support.load import RATE, keep_rate
from tests.system.migration.services import ledger
from tests.system.migration.services.messages import Activity, OrderPlaced, PrepaidOrder, Reminder
from tests.system.migration.services.shop import activity, app, orders, prepaid

ORDERS_PER_SECOND = 0.5 if RATE else 2.5
"""Each of these orders leads to five messages. Beside the additional load, two cores have no room for more."""
ORDER_KINDS = {"plain": 80, "blocking retry": 10, "long retry": 5, "dead letter": 5}
ACTIVITY_KINDS = {"plain": 90, "blocking retry": 10}
DELAY_SECONDS = 30.0

logger = logging.getLogger("web")


def choose_account() -> str:
    """Return one of a few busy accounts, whose messages could overtake each other, or one of many others."""
    return f"busy-{random.randrange(2)}" if random.random() < 0.6 else f"quiet-{random.randrange(1000)}"


def choose_kind(weights: dict[str, int]) -> str:
    return random.choices(list(weights), list(weights.values()))[0]


async def place_order(kind: str) -> None:
    account = choose_account()
    order = OrderPlaced(token=ledger.new_token(), account=account, kind=kind, will_be_paid=random.random() < 0.9)
    visit = Activity(token=ledger.new_token(), account=account, kind=choose_kind(ACTIVITY_KINDS))

    async with app.transaction() as session:
        await ledger.send(session, orders, order)
        await ledger.send(session, activity, visit)
        if random.random() < 0.1:
            reminder = Reminder(token=ledger.new_token(), account=account, kind="delayed")
            await ledger.send(session, orders, reminder, delay=DELAY_SECONDS)


async def place_prepaid_order(account: str) -> None:
    async with app.transaction() as session:
        await ledger.send(session, prepaid, PrepaidOrder(token=ledger.new_token(), account=account))


async def place_prepaid_orders(lock_file: Path, stop: asyncio.Event) -> None:
    """Take over the additional load when the former process stops. A deployment does not double the traffic."""
    with lock_file.open("w") as lock:
        await asyncio.to_thread(fcntl.flock, lock, fcntl.LOCK_EX)
        await keep_rate(place_prepaid_order, stop.is_set)


async def publish_reminder() -> None:
    """Publish without the outbox, which may fail while a broker is down."""
    reminder = Reminder(token=ledger.new_token(), account=choose_account(), kind="delayed on the broker")
    async with app.transaction() as session:
        row = ledger.sent.insert().values(**reminder.model_dump(), topic=orders.name)
        await session.execute(row.values(is_certain=False, delay=DELAY_SECONDS))

    try:
        await orders.publish(reminder, delay=timedelta(seconds=DELAY_SECONDS))
    except (Rejected, Unconfirmed) as error:
        logger.warning("a direct publish failed: %s", error)
        return

    async with app.transaction() as session:
        await session.execute(ledger.sent.update().filter_by(token=reminder.token).values(is_certain=True))


async def main(ready_file: Path) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)

    async with app, asyncio.TaskGroup() as requests:
        ready_file.touch()
        if RATE:
            requests.create_task(place_prepaid_orders(ready_file.with_name("load.lock"), stop))
            for kind in ORDER_KINDS:  # the few random orders may leave one out
                requests.create_task(place_order(kind))

        while not stop.is_set():
            requests.create_task(place_order(choose_kind(ORDER_KINDS)))
            if random.random() < 0.1:
                requests.create_task(publish_reminder())
            await asyncio.sleep(random.expovariate(ORDERS_PER_SECOND))


if __name__ == "__main__":
    handler = logging.StreamHandler()
    handler.setFormatter(JsonFormatter())
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    asyncio.run(main(Path(sys.argv[1])))
