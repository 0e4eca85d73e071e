"""A relay process that halts at a chosen stage, so that a test can kill, freeze or resume it.

To halt, it prints the stage's name and reads a line. The stages "claimed", "sent" and "settled" are between
transactions, and "leasing", "settling" and "cleaning" are inside one. With "replaying", it runs a replay instead of a
relay, and halts in the middle of it.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from datetime import timedelta
from functools import partial
from typing import Any

import anyio
from sqlalchemy import event

from reliamq.backends import open_backend
from reliamq.database import open_engine
from reliamq.outbox import Relay, SqlOutboxStore, store as store_module
from reliamq.outbox.claims.postgresql import PostgresqlClaims
from reliamq.outbox.settlement import SettlementResult
from reliamq.spi import CLAIM_BYTES, OutboxRow, Rejection

BEFORE = {"replaying": "DELETE", "settling": "UPDATE reliamq_outbox_lease"}
AFTER = {"cleaning": "DELETE FROM reliamq_outbox_sent"}
"""For each stage, the prefix of the statement before or after which the process halts."""


def report_and_block(stage: str) -> None:
    """Block the whole process, like SIGSTOP or a long garbage collection."""
    sys.stdout.write(f"{stage}\n")
    sys.stdout.flush()
    sys.stdin.readline()


def halt_at(stage: str, prefix: str, _connection: object, _cursor: object, statement: str, *_: object) -> None:
    """An event listener that halts at the statements with this prefix."""
    if statement.startswith(prefix):
        report_and_block(stage)


async def lease_and_halt(*arguments: Any, take_lease: Any = PostgresqlClaims.lease, **options: Any) -> object:
    lease = await take_lease(*arguments, **options)
    report_and_block("leasing")
    return lease


async def finds_changes(*_: object, **__: object) -> SettlementResult:
    return SettlementResult(is_done=False)


class HaltingStore(SqlOutboxStore):
    """The real store, which halts at one stage."""

    halt_at = ""

    def _halt(self, stage: str) -> None:
        if stage == self.halt_at:
            report_and_block(stage)

    async def claim(
        self, relay: str, *, limit: int, lease: timedelta, max_bytes: int = CLAIM_BYTES, resting: Sequence[str] = ()
    ) -> Sequence[OutboxRow]:
        rows = await super().claim(relay, limit=limit, lease=lease, max_bytes=max_bytes, resting=resting)
        if rows:
            self._halt("claimed")
        return rows

    async def settle(
        self, relay: str, *, confirmed: Sequence[OutboxRow], rejected: Sequence[tuple[OutboxRow, Rejection]]
    ) -> None:
        if confirmed:  # on a busy machine, the first send may time out
            self._halt("sent")
        await super().settle(relay, confirmed=confirmed, rejected=rejected)
        self._halt("settled")


async def main(database: str, broker: str, stage: str, lease: float, keep: float) -> None:
    backend = open_backend(broker)
    async with open_engine(database) as engine, backend.publisher() as publisher:
        store = HaltingStore(engine, keep=timedelta(seconds=keep))
        store.halt_at = stage

        for moment, stages in {"before_cursor_execute": BEFORE, "after_cursor_execute": AFTER}.items():
            if stage in stages:
                event.listen(engine.sync_engine, moment, partial(halt_at, stage, stages[stage]))
        if stage == "leasing":
            PostgresqlClaims.lease = lease_and_halt
        if stage == "settling":  # only a settlement that checks each row has a transaction to halt in
            store_module.settle_unchanged = finds_changes
        if stage == "replaying":
            await store.replay(since=timedelta(hours=1))
            return
        # Five rows fill no batch, or a second claim could be in a transaction while the process is halted
        await Relay(store, publisher, batch=6, lease=timedelta(seconds=lease)).run(anyio.Event())


def relay_and_halt(database: str, broker: str, stage: str, lease: float, keep: float) -> None:
    """The entry point. `lease` and `keep`, the retention of sent rows, are in seconds."""
    anyio.run(main, database, broker, stage, lease, keep)
