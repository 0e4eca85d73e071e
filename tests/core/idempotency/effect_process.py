"""A worker process that applies one effect, and halts at a chosen stage so that a test can kill it.

To halt, it prints the stage's name and reads a line. The stages are "race" (before the effect), "inside" (before the
commit) and "after" (after the commit). At the end, it prints whether it applied the effect, or "lost" if it lost its
lease. With the guard "lease", `database` may be the URL of any lease store.
"""

from __future__ import annotations

import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

import anyio

from reliamq.backends import open_leases
from reliamq.database import open_engine
from reliamq.idempotency import LeaseGuard, SqlLeaseStore, TransactionGuard
from reliamq.spi import EffectBusy, IdempotencyStore, LeaseLost, ProcessedId

from .conftest import Effect

LEASE = timedelta(seconds=1)


def halt(stage: str, at: str) -> None:
    if stage == at:
        sys.stdout.write(f"{stage}\n")
        sys.stdout.flush()
        sys.stdin.readline()


async def main(database: str, message_id: str, stage: str, guard: str) -> None:
    identity = ProcessedId("topic", "g", "Order", message_id)
    run = in_transaction if guard == "transaction" else under_lease
    sys.stdout.write(f"{await run(database, identity, stage)}\n")


async def in_transaction(database: str, identity: ProcessedId, stage: str) -> bool:
    async def effect(session: Any) -> None:
        session.add(Effect(message_id=identity.message_id, pid=os.getpid()))
        await session.flush()
        halt("inside", stage)

    async with open_engine(database) as engine:
        await engine.dispose()
        halt("race", stage)
        applied = await TransactionGuard(engine).apply(identity, effect)
        halt("after", stage)
    return applied


async def under_lease(database: str, identity: ProcessedId, stage: str) -> bool | str:
    async def effect(_token: Any) -> None:
        halt("inside", stage)

    async with open_store(database) as store, LeaseGuard(store, lease=LEASE) as guard:
        try:
            return await guard.apply(identity, effect)
        except EffectBusy:
            return False
        except LeaseLost:
            return "lost"


@asynccontextmanager
async def open_store(database: str) -> AsyncIterator[IdempotencyStore]:
    if database.startswith(("sqlite", "postgresql", "mysql")):
        async with open_engine(database) as engine:
            yield SqlLeaseStore(engine)
    else:
        async with open_leases(database).idempotency_store(remember=timedelta(days=1)) as store:
            yield store


def apply_and_halt(database: str, message_id: str, stage: str, guard: str) -> None:
    """The entry point."""
    anyio.run(main, database, message_id, stage, guard)
