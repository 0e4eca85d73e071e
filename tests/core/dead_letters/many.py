"""An application with very many dead letters. As a program it replays them all, and prints its progress."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime

from pydantic import BaseModel

from reliamq import Reliamq
from reliamq.parts.paging import pages_of
from reliamq.settings import Settings
from reliamq.spi import Confirmation, DeadLetterRecord, Message

TRACEBACK = '  File "shop.py", line 12, in charge\n    raise ValueError(order)\n' * 10


class Order(BaseModel):
    number: int


def make_app(url: str) -> Reliamq:
    app = Reliamq(Settings(broker=url))

    @app.handler(app.topic("orders", Order), group="billing", effects="repeatable")
    async def charge(order: Order) -> None: ...

    return app


def letter(number: int, key: str | None = None) -> DeadLetterRecord:
    now = datetime.now(UTC)
    body = b'{"number":%d}' % number
    message = Message(topic="orders", id=str(number), type="Order", source="shop", time=now, body=body)
    keyed = replace(message, key=None if key is None else key.encode())
    return DeadLetterRecord(keyed, "billing", "shop.charge", "ValueError: no", TRACEBACK, 3, now, "0")


async def store_dead_letters(app: Reliamq, records: Sequence[DeadLetterRecord]) -> None:
    async with app.backend.dead_letters() as store:
        for page in pages_of(records):
            outcomes = await store.add(page, deadline=time.monotonic() + 60)
            assert {type(outcome) for outcome in outcomes} == {Confirmation}


async def scanned(app: Reliamq) -> list[DeadLetterRecord]:
    """Return all dead letters, oldest first, without the texts that a replay does not need."""
    async with app.dead_letters() as queue:
        found = [replace(record, reason="", traceback="") async for page in queue.scan() for record in page]
    return sorted(found, key=lambda record: record.died_at)


async def replay_all(app: Reliamq) -> None:
    def report_progress(done: int) -> None:
        if done % 1000 == 0:
            sys.stdout.write(f"{done}\n")
            sys.stdout.flush()

    records = await scanned(app)
    async with app, app.dead_letters() as queue:
        await queue.replay(records, together=True, progress=report_progress)


if __name__ == "__main__":
    asyncio.run(replay_all(make_app(sys.argv[1])))
