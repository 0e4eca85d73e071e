"""The example's services, unchanged, with middleware that delays and records each attempt.

This file is copied next to the example, where the workers load it as `observed:shop_app` and `observed:payments_app`.
"""

import json
import os
import random
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path

import anyio
import payments
import provider

import shop
from reliamq import Delivery

SEED = os.environ["CHECKOUT_SEED"]
LONGEST_DELAY_SECONDS = 0.1
CRASH_EVERY = 100

shop_app = shop.app
payments_app = payments.app
log = os.open("attempts.ndjson", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
charge = provider.Provider.charge


def record(delivery: Delivery, event: str, error: str = "") -> None:
    message = delivery.message
    fields = {
        "event": event,
        "process": os.getpid(),
        "group": delivery.group,
        "type": message.type,
        "id": message.id,
        "error": error,
    }
    os.write(log, json.dumps(fields).encode() + b"\n")  # one write, so that lines of different processes do not mix


@shop_app.middleware
@payments_app.middleware
async def observe(delivery: Delivery, call_next: Callable[[], Awaitable[None]]) -> None:
    generator = random.Random(f"{SEED} {delivery.message.type} {delivery.message.key!r}")
    record(delivery, "started")
    await anyio.sleep(generator.uniform(0, LONGEST_DELAY_SECONDS))
    try:
        await call_next()
    except Exception as error:
        record(delivery, "failed", f"{type(error).__name__}: {error}")
        raise
    await anyio.sleep(generator.uniform(0, LONGEST_DELAY_SECONDS))  # a kill now falls between the commit and the ack
    record(delivery, "handled")


def charge_and_crash(self: provider.Provider, card: str, cents: int, *, reference: int, idempotency_key: str) -> str:
    """For some orders, kill the worker once at the worst moment: the card is charged, and nothing is stored."""
    result = charge(self, card, cents, reference=reference, idempotency_key=idempotency_key)
    marker = Path(f"crashed-after-charge-{reference}")
    if reference % CRASH_EVERY == 1 and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return result


provider.Provider.charge = charge_and_crash
