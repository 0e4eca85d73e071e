"""A worker with an external call, which kills its own process at a named step of one message."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from datetime import timedelta
from pathlib import Path

import anyio
from sqlalchemy import event
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, Delivery, IdempotencyKey, Settings, Topic
from reliamq.database import open_engine
from reliamq.idempotency import SqlLeaseStore
from reliamq.settings import WorkerSettings
from reliamq.spi import LeaseGrant, LeaseState, ProcessedId
from tests.core.calls.payments import Charge, Payments, Receipt, store
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.system.crash.pipeline import LEASE, CrashPoint

STEPS = (
    "before the lease",
    "after the lease",
    "before the request",
    "after the request",
    "before the confirmation",
    "after the confirmation",
    "before the writes",
    "before the commit",
    "after the commit",
    "before the release",
    "after the release",
    "before the acknowledgement",
)
"""The worker for message number n dies at `STEPS[n]`. The worker for the number after the last step survives."""


def settings_of(folder: Path, database: str) -> Settings:
    return Settings(broker=f"embedded:///{folder}/broker.db", database=database, worker=WorkerSettings(lease=LEASE))


class Worker:
    """Handles messages up to `number`. Each request to the provider is a line in `requests.txt`."""

    def __init__(self, folder: Path, database: str, number: int) -> None:
        self._folder = folder
        self._database = database
        self._crash = CrashPoint(f"{number} {STEPS[number]}" if number < len(STEPS) else "")
        self._stop = anyio.Event()
        self.called: set[str] = set()

    def at(self, message_id: str, step: str) -> None:
        self._crash.at(f"{message_id} {step}")

    async def run(self) -> None:
        async with open_engine(self._database) as engine:
            leases = CrashingLeases(engine)
            leases.worker = self

            payments = Payments(settings_of(self._folder, self._database), lease_store=leases)
            payments.register(self.call, self.store, retry=Backoff(attempts=50))
            payments.app.middleware(self.around)

            async with payments.app:
                with anyio.fail_after(TIMEOUT_SECONDS):
                    await payments.app.run_worker(self._stop)

    async def around(self, delivery: Delivery, call_next: Callable[[], Awaitable[None]]) -> None:
        await call_next()
        self.at(delivery.message.id, "before the acknowledgement")
        if delivery.message.id == str(len(STEPS)):
            self._stop.set()

    async def call(self, charge: Charge, key: IdempotencyKey) -> Receipt:
        message_id = str(charge.number)
        reference = f"{charge.number}/{os.getpid()}"

        self.at(message_id, "before the request")
        with (self._folder / "requests.txt").open("a") as requests:
            requests.write(f"{charge.number} {key} {reference}\n")
        self.at(message_id, "after the request")

        self.called.add(message_id)
        return Receipt(reference)

    async def store(self, charge: Charge, receipt: Receipt, session: AsyncSession, paid: Topic) -> None:
        message_id = str(charge.number)
        event.listen(session.sync_session, "after_commit", lambda _: self.at(message_id, "after the commit"))

        self.at(message_id, "before the writes")
        await store(charge, receipt, session, paid)
        await session.flush()
        self.at(message_id, "before the commit")


class CrashingLeases(SqlLeaseStore):
    worker: Worker

    async def acquire(self, identity: ProcessedId, *, lease: timedelta) -> LeaseGrant | LeaseState:
        self.worker.at(identity.message_id, "before the lease")
        grant = await super().acquire(identity, lease=lease)
        self.worker.at(identity.message_id, "after the lease")
        return grant

    async def extend(self, grant: LeaseGrant, *, lease: timedelta) -> bool:
        message_id = grant.identity.message_id
        if message_id not in self.worker.called:  # a periodic renewal
            return await super().extend(grant, lease=lease)

        self.worker.at(message_id, "before the confirmation")
        is_held = await super().extend(grant, lease=lease)
        self.worker.at(message_id, "after the confirmation")
        return is_held

    async def abandon(self, grant: LeaseGrant) -> None:
        self.worker.at(grant.identity.message_id, "before the release")
        with anyio.CancelScope(shield=True):  # on a busy machine, the release can outlast the short lease
            await super().abandon(grant)
        self.worker.at(grant.identity.message_id, "after the release")


def work(folder: Path, database: str, number: int) -> None:
    """The entry point of a process."""

    async def main() -> None:
        await Worker(folder, database, number).run()

    anyio.run(main)
