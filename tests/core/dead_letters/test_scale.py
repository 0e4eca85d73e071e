"""100,000 dead letters on each kind of broker (C5). The test prints its times, and does not assert them."""

from __future__ import annotations

import asyncio
import sys
import time
from contextlib import aclosing
from datetime import timedelta

import pytest

from reliamq import Reliamq
from reliamq.spi import Ack
from tests import ROOT
from tests.core.dead_letters.many import letter, make_app, scanned, store_dead_letters

pytestmark = [pytest.mark.anyio, pytest.mark.soak, pytest.mark.timeout(3600)]

COUNT = 100_000
KEYS = 5_000


class Stopwatch:
    def __init__(self) -> None:
        self.since = time.monotonic()
        self.used = time.process_time()

    def lap(self, step: str) -> None:
        now = time.monotonic()
        used = time.process_time()
        sys.stdout.write(f"{step}: {now - self.since:.1f} s, of which this process worked {used - self.used:.1f} s\n")
        sys.stdout.flush()
        self.since = now
        self.used = used


async def kill_a_replay(url: str, *, at: int) -> None:
    """Replay all dead letters in another process, and kill it when this many are confirmed."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "tests.core.dead_letters.many",
        url,
        stdout=asyncio.subprocess.PIPE,
        cwd=ROOT,
    )
    assert process.stdout is not None
    try:
        while int(await process.stdout.readline()) < at:
            pass
    finally:
        process.kill()
        await process.communicate()


async def receive(app: Reliamq, missing: set[str]) -> None:
    """Receive messages until all with these ids have arrived."""
    async with app.backend.subscription("orders", "billing", lease=timedelta(seconds=60)) as subscription:
        async with asyncio.timeout(400):
            while missing:
                deliveries = await subscription.receive(1000, max_bytes=2**24, wait=timedelta(seconds=1))
                missing -= {delivery.message.id for delivery in deliveries}
                await subscription.settle([Ack(delivery) for delivery in deliveries])


async def test_a_hundred_thousand_are_scanned_and_replayed_and_a_kill_in_the_middle_loses_none(own_broker: str) -> None:
    app = make_app(own_broker)
    watch = Stopwatch()
    all_ids = {str(number) for number in range(COUNT)}
    await app.declare()
    await store_dead_letters(app, [letter(number, f"key {number % KEYS}") for number in range(COUNT)])
    watch.lap("storing")

    async with app.dead_letters() as queue, aclosing(queue.scan()) as pages:
        assert 0 < len(await anext(pages)) <= 500
        watch.lap("the first page")
    assert {record.message.id for record in await scanned(app)} == all_ids
    watch.lap("the whole scan")

    await kill_a_replay(own_broker, at=COUNT // 2)
    watch.lap("half a replay, with its scan")
    left = await scanned(app)
    assert len(left) > COUNT // 4
    await receive(app, all_ids - {record.message.id for record in left})
    watch.lap(f"scanning the {len(left)} that are left, and receiving the others")

    progress = list[int]()
    async with app, app.dead_letters() as queue:
        assert await queue.replay(left, together=True, progress=progress.append) == len(left)
    watch.lap(f"a replay of {len(left)}")
    assert progress[-1] == len(left)
    assert await scanned(app) == []
