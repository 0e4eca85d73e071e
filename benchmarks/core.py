"""What reliamq's core costs for each message, as a multiple of what pydantic costs for the same model.

The broker, the lease store and the transaction guard are stubs that immediately return prebuilt objects, so only the
core and the event loop do any work. 256 callers publish a model with four fields, and a worker with default settings
consumes it, across 1,000 keys. CPU time is measured alternately with pydantic's, and callgrind counts the instructions.

    python -m benchmarks.core [--quick]
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from datetime import timedelta
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, cast

import anyio

from benchmarks.orders import Order, order
from reliamq import Reliamq, Topic
from reliamq.handlers import Effects
from reliamq.handlers.repeatable import RepeatableGuard
from reliamq.settings import Settings
from reliamq.spi import (
    Backend,
    Capabilities,
    Confirmation,
    Delivery,
    Durability,
    IdempotencyStore,
    LeaseGrant,
    Message,
    ProcessedId,
    Settlement,
)

CALLERS, MESSAGES, ROUNDS = 256, 20_000, 7
COUNTED = 5_000
"""So many messages run under callgrind."""


ORDERS = [order(number) for number in range(MESSAGES)]
WRITER = Topic("orders", Order, key=lambda order: order.account)
DELIVERIES = [Delivery(WRITER.message(one), "g", "", number) for number, one in enumerate(ORDERS)]
GRANT = LeaseGrant(ProcessedId("orders", "g", "Order", "id"), 1, 30.0)


class NoBroker:
    """A backend that does no work.  It delivers so many messages, and sets ``finished`` when they are settled."""

    name, url, capabilities = "none", "none://", Capabilities(Durability.REPLICATED, networked=False)
    gathering_rounds, lease_seconds, withholds = 1, 30.0, False

    def __init__(self, messages: int) -> None:
        self._deliveries, self._unsettled = iter(DELIVERIES[:messages]), messages
        self.asked, self.may_go, self.finished = asyncio.Event(), asyncio.Event(), asyncio.Event()

    def _itself(self, *_: object, **__: object) -> AbstractAsyncContextManager[Any]:
        return nullcontext(self)

    async def _nothing(self, *_: object) -> Sequence[Any]:
        return ()

    storage = publisher = subscription = dead_letters = _itself
    declare = audit = _nothing

    def route(self, message: Message) -> Hashable:
        return 0

    async def send(self, batch: Sequence[Message], *, deadline: float) -> Sequence[Confirmation]:
        return [Confirmation("id")] * len(batch)

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        self.asked.set()
        await self.may_go.wait()
        return list(islice(self._deliveries, limit)) or await asyncio.Future()

    def may_start(self, delivery: Delivery) -> bool:
        return True

    async def extend(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        return deliveries

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        self._unsettled -= len(settlements)
        if not self._unsettled:
            self.finished.set()
        return ()


class NoStore:
    """A store of leases that grants each, and keeps nothing."""

    async def acquire(self, identity: ProcessedId, *, lease: timedelta) -> LeaseGrant:
        return GRANT

    async def complete(self, grant: LeaseGrant, *, result: bytes | None, keep: timedelta) -> bool:
        return True

    async def clean(self, *, limit: int) -> int:
        return 0


def application(broker: NoBroker) -> tuple[Reliamq, Topic[Order]]:
    """The guard of transactions does nothing: with SQLAlchemy there is always I/O."""
    app = Reliamq(
        Settings(),
        backend=cast(Backend, broker),
        lease_store=cast(IdempotencyStore, NoStore()),
        transactions=lambda: nullcontext(RepeatableGuard()),
    )
    return app, app.topic("orders", Order, key=lambda order: order.account, groups=["g"])


# --- the contestants: each returns the seconds of the processor for so many messages ----------------------------------


def now() -> float:
    os.getppid()  # nobody else calls it, so callgrind takes it as the sign to write its count and to begin anew
    return time.process_time()


async def dump(messages: int) -> float:
    orders, began = ORDERS[:messages], now()
    for one in orders:
        one.model_dump_json()
    return now() - began


async def validate(messages: int) -> float:
    bodies, began = [one.message.body for one in DELIVERIES[:messages]], now()
    for body in bodies:
        Order.model_validate_json(body)
    return now() - began


async def publish(messages: int) -> float:
    (app, topic), orders = application(NoBroker(0)), iter(ORDERS[:messages])

    async def call() -> None:
        for one in orders:
            await topic.publish(one)

    async with app:
        began = now()
        await asyncio.gather(*[call() for _ in range(CALLERS)])
        return now() - began


async def consume(effects: Effects, messages: int) -> float:
    (app, topic), stop = application(broker := NoBroker(messages)), anyio.Event()

    @app.handler(topic, group="g", effects=effects)
    async def handle(order: Order) -> None: ...

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_worker, stop)
        await broker.asked.wait()
        began = now()
        broker.may_go.set()
        await broker.finished.wait()
        seconds = now() - began
        stop.set()
    return seconds


CONTESTANTS: dict[str, Callable[[int], Awaitable[float]]] = {
    "model_dump_json": dump,
    "publish": publish,
    "model_validate_json": validate,
    **{f"consume, {effects}": partial(consume, effects) for effects in ("repeatable", "transaction", "lease")},
}


def run(name: str, messages: int) -> float:
    gc.collect()
    gc.freeze()  # the messages that were made before are no cost of the core
    return anyio.run(CONTESTANTS[name], messages)


def figures(rounds: Sequence[dict[str, float]], unit: str) -> dict[str, list[float]]:
    """Return the cost of each contestant in each round, and those of reliamq as multiples of pydantic's."""
    found = {f"{name}: {unit}": [costs[name] for costs in rounds] for name in CONTESTANTS}
    for name in [name for name in CONTESTANTS if not name.startswith("model_")]:
        yardstick = "model_dump_json" if name == "publish" else "model_validate_json"
        found[f"{name}: {unit}, times {yardstick}"] = [costs[name] / costs[yardstick] for costs in rounds]
    return found


def microseconds() -> dict[str, float]:
    return {name: run(name, MESSAGES) / MESSAGES * 1e6 for name in CONTESTANTS}


def instructions() -> dict[str, float]:
    """Run each contestant under callgrind.  Every second count that it writes is that of a run."""
    with tempfile.TemporaryDirectory() as folder:
        options = [
            "--tool=callgrind",
            "--instr-atstart=no",
            "--dump-before=getppid",
            f"--callgrind-out-file={folder}/n",
        ]
        command = ["valgrind", "--quiet", *options, sys.executable, "-m", "benchmarks.core", "--counted"]
        subprocess.run(command, check=True, env=os.environ | {"PYTHONHASHSEED": "0"})
        written = sorted(Path(folder).glob("n.*"), key=lambda path: int(path.suffix[1:]))
        counts = [_count_in(path) for path in written[1::2][-len(CONTESTANTS) :]]
    return {name: count / COUNTED for name, count in zip(CONTESTANTS, counts, strict=True)}


def _count_in(path: Path) -> int:
    return int(re.findall(r"^summary: (\d+)", path.read_text(), re.MULTILINE)[0])


def be_counted() -> None:
    """Run under callgrind, which counts only from here on, because the imports would take it a minute."""
    for name in CONTESTANTS:
        run(name, CALLERS)  # the interpreter adapts to what it has run
    subprocess.run(["callgrind_control", "--instr=on", str(os.getpid())], check=True, capture_output=True)  # noqa: S607
    for name in CONTESTANTS:
        run(name, COUNTED)


def measure(quick: bool = False) -> dict[str, list[float]]:
    timed = figures([microseconds() for _ in range(3 if quick else ROUNDS)], "µs")
    return timed if quick or not shutil.which("valgrind") else timed | figures([instructions()], "instructions")


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    if "--counted" in sys.argv:
        be_counted()
    else:
        for label, values in measure("--quick" in sys.argv).items():
            print(f"{label:64} {statistics.median(values):10,.2f}   ({min(values):,.2f} to {max(values):,.2f})")
