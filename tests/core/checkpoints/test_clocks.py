"""A clock steps by ten minutes. That is no loss, and the report of a later loss still names an early enough time."""

import time
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from reliamq.durability.checkpoints import monitor
from tests.core.checkpoints.ledger import Ledger, loss_reports, since_of, wait_for_loss_report
from tests.support.servers.clock import postgresql_with_clock
from tests.support.servers.restorable import RestorableFile
from tests.support.tiers import full

pytestmark = pytest.mark.anyio


def step_workers_clock(monkeypatch, seconds):
    stepped = SimpleNamespace(
        time=lambda: time.time() + seconds,
        time_ns=lambda: time.time_ns() + seconds * 10**9,
        monotonic=time.monotonic,
    )
    monkeypatch.setattr(monitor, "time", stepped)


async def lose_checkpoints(ledger, broker, caplog):
    """Restore the broker between two workers, and return the time from which the report says to replay."""
    async with ledger.running():
        await ledger.wait_for_checkpoints(1)
    assert loss_reports(caplog) == loss_reports(caplog, "database") == []

    broker.restore()
    async with ledger.running():
        return since_of(await wait_for_loss_report(caplog))


@pytest.mark.parametrize("seconds", full(600, -600))
async def test_a_step_of_a_workers_clock_does_not_move_the_replay(seconds, tmp_path, caplog, monkeypatch):
    broker = RestorableFile(tmp_path)
    ledger = Ledger(broker.url, f"sqlite:///{tmp_path}/app.db")
    began = datetime.now(UTC)

    async with ledger.running():
        step_workers_clock(monkeypatch, seconds)
        await ledger.wait_for_checkpoints(2)
    step_workers_clock(monkeypatch, 0)
    broker.snapshot()
    snapshot_at = datetime.now(UTC)

    assert began - timedelta(minutes=2) < await lose_checkpoints(ledger, broker, caplog) < snapshot_at


@pytest.mark.full("postgresql")
async def test_the_replay_covers_rows_that_were_sent_while_the_databases_clock_was_behind(tmp_path, caplog):
    broker = RestorableFile(tmp_path)

    with postgresql_with_clock() as (server, clock):
        ledger = Ledger(broker.url, server.url("postgres"))
        async with ledger.running():
            await ledger.wait_for_checkpoints(1)
        broker.snapshot()

        clock.set_offset(-600)
        async with ledger.running(relay=True):
            await ledger.add_to_outbox([1])
            await ledger.wait_until_booked(1)
            await ledger.wait_until_sent()
            await ledger.wait_for_checkpoints(1)
        clock.set_offset(0)

        since = await lose_checkpoints(ledger, broker, caplog)

        async with ledger.app.outbox_store() as store:
            assert (await store.kept(since=since)).rows == 1
