"""S5: a broker is restored from a snapshot, under a running worker or between two workers."""

import time

import anyio
import pytest

from reliamq.backends import open_backend
from reliamq.spi import Ack, Durability
from reliamq.testing.harness import Stage
from tests.core.checkpoints.ledger import Ledger, loss_reports, wait_for_loss_report
from tests.support.servers.restorable import RestorableFile

pytestmark = pytest.mark.anyio
SURVIVING = range(3)
LOST = range(100, 120)
LATER = range(200, 230)


async def snapshot_and_continue(ledger, broker):
    """Leave a snapshot with unfinished messages, handle them and 20 more, and then remove all effects."""
    ledger.blocked = True
    await ledger.publish(SURVIVING)
    await anyio.to_thread.run_sync(broker.snapshot)
    snapshot_time = time.time()

    ledger.blocked = False
    await ledger.publish(LOST)
    await ledger.wait_until_booked(LOST[-1])
    await ledger.wait_until_idle()
    await ledger.wait_for_checkpoint_above(snapshot_time * 1000)

    await ledger.forget_effects()


async def test_a_running_worker_handles_everything_after_a_restore(broker, tmp_path, caplog):
    ledger = Ledger(broker.url, f"sqlite:///{tmp_path}/app.db")

    async with ledger.running():
        await snapshot_and_continue(ledger, broker)
        assert loss_reports(caplog) == [], "a restart must not be reported as a loss"

        await anyio.to_thread.run_sync(broker.restore)
        await ledger.publish(LATER)

        await ledger.wait_until_booked(LATER[-1])
        assert await ledger.booked() == [*SURVIVING, *LATER]
        assert "payments" in await wait_for_loss_report(caplog)


@pytest.mark.full
async def test_a_restarted_worker_handles_everything_after_a_restore(broker, tmp_path, caplog):
    ledger = Ledger(broker.url, f"sqlite:///{tmp_path}/app.db")
    async with ledger.running():
        await snapshot_and_continue(ledger, broker)

    await anyio.to_thread.run_sync(broker.restore)
    async with ledger.running(worker=False):
        await ledger.publish(LATER)

    caplog.clear()
    async with ledger.running():
        await ledger.wait_until_booked(LATER[-1])
        assert await ledger.booked() == [*SURVIVING, *LATER]
        assert "payments" in await wait_for_loss_report(caplog)


async def test_a_checkpoint_only_grows(broker):
    stage = Stage(lambda: open_backend(broker.url))
    await stage.declare("first", "second", durability=Durability.DEVELOPMENT)
    first = (stage.topic, "first")
    second = (stage.topic, "second")
    now = time.time_ns() // 1_000_000

    async with stage.backend.checkpoints() as checkpoints, stage.make_backend().checkpoints() as other:
        assert list(await checkpoints.read([first, second])) == [0, 0]

        await checkpoints.write([first], now + 2)
        await other.write([first, second], now + 1)

        assert list(await checkpoints.read([first, second])) == [now + 2, now + 1]


async def test_a_lease_that_a_restore_brings_back_is_not_overtaken(tmp_path):
    embedded = RestorableFile(tmp_path)
    stage = Stage(lambda: open_backend(embedded.url))
    surviving, lost, later = stage.numbered(3, key=b"k")

    async with stage.member_for(surviving) as consumer:
        (delivery,) = await consumer.take(1)
        embedded.snapshot()
        await consumer.settle(Ack(delivery))
        await stage.publish(lost)
        await consumer.handle(1)

        embedded.restore()
        await stage.publish(later)

        for expected in (surviving, later):
            (delivery,) = await consumer.handle(1)
            assert delivery.message.id == expected.id
