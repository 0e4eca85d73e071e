"""S5: a broker loses an application's topics, while a worker or a relay runs."""

import anyio
import pytest

from reliamq.backends import open_backend
from reliamq.spi import Durability
from reliamq.testing.harness import Stage
from tests.rollback.conftest import BROKERS
from tests.rollback.ledger import RECOVERY_SECONDS, Ledger, wait_for_loss_report

pytestmark = [pytest.mark.anyio, pytest.mark.timeout(300)]


@pytest.fixture(params=["embedded", "nats", "postgresql"])
async def empty_snapshot(request, tmp_path):
    """A broker whose snapshot is older than the application."""
    with BROKERS[request.param](tmp_path) as broker:
        if request.param == "embedded":  # a file cannot be wiped while it is open, but it can be restored
            await Stage(lambda: open_backend(broker.url)).declare(durability=Durability.DEVELOPMENT)
        broker.snapshot()
        yield broker


async def test_a_running_worker_declares_a_wiped_broker_again(empty_snapshot, tmp_path, caplog):
    ledger = Ledger(empty_snapshot.url, f"sqlite:///{tmp_path}/app.db")

    async with ledger.running():
        await ledger.publish([1])
        await ledger.wait_until_booked(1)
        await anyio.to_thread.run_sync(empty_snapshot.restore)

        with anyio.fail_after(RECOVERY_SECONDS):
            while not await ledger.groups():
                await anyio.sleep(0.2)
        await ledger.publish([2])

        await ledger.wait_until_booked(2)
        await wait_for_loss_report(caplog)


async def test_a_running_relay_declares_a_wiped_broker_again_and_parks_nothing(empty_snapshot, tmp_path, caplog):
    ledger = Ledger(empty_snapshot.url, f"sqlite:///{tmp_path}/app.db")

    async with ledger.running(worker=False, relay=True):
        await ledger.add_to_outbox([1])
        await ledger.wait_until_sent()
        await anyio.to_thread.run_sync(empty_snapshot.restore)

        await ledger.add_to_outbox([2])
        await ledger.wait_until_sent()
        await wait_for_loss_report(caplog)

    async with ledger.running():
        await ledger.wait_until_booked(2)
