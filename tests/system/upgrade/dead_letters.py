"""As a program, runs one step on the dead letters of a topic under any version, and prints the types that it finds."""

from __future__ import annotations

import json
import sys
import time
from datetime import UTC, datetime

import anyio
from pydantic import BaseModel

from reliamq import Reliamq, Settings
from reliamq.spi import DeadLetterRecord


class Placed(BaseModel):
    pass


class Cancelled(BaseModel):
    pass


MODELS = {"Placed": Placed, "Cancelled": Cancelled}


async def run_step(url: str, topic: str, step: str) -> list[str]:
    """Store a dead letter of the model that `step` names, or `replay` all. Return the types in the queue afterwards."""
    app = Reliamq(Settings(broker=url))
    orders = app.topic(topic, Placed, Cancelled, groups=["billing"])

    async with app, app.dead_letters() as queue, app.backend.dead_letters() as store:
        if step in MODELS:
            message = orders.message(MODELS[step](), id="order-2")
            record = DeadLetterRecord(message, "billing", "bill", "declined", "", 1, datetime.now(UTC), "1")
            await store.add([record], deadline=time.monotonic() + 60)
        elif step == "replay":
            await queue.replay(await queue.show("order-2"))

        return sorted(record.message.type for record in await queue.list(topic=topic))


if __name__ == "__main__":
    json.dump(anyio.run(run_step, *json.load(sys.stdin)), sys.stdout)
