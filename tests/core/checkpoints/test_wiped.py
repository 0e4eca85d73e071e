"""S5: a broker loses an application's topics, while a worker or a relay runs."""

import anyio
import pytest

from reliamq.backends import open_backend
from reliamq.spi import Durability, GroupSpec, TopicSpec
from reliamq.testing.harness import Stage
from tests.core.checkpoints.conftest import BROKERS, restorable_params
from tests.core.checkpoints.ledger import Ledger, wait_for_loss_report
from tests.core.checkpoints.test_nats import jetstream_of
from tests.support.servers.restorable import SHORT_TIMEOUT
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


@pytest.fixture(params=restorable_params("embedded", "nats", "postgresql"))
async def empty_snapshot(request, tmp_path):
    """A broker whose snapshot is older than the application."""
    with BROKERS[request.param](tmp_path) as broker:
        if request.param == "embedded":  # a file cannot be wiped while it is open, but it can be restored
            await Stage(lambda: open_backend(broker.url)).declare(durability=Durability.DEVELOPMENT)
        broker.snapshot()
        yield broker


@pytest.mark.full
async def test_a_running_worker_declares_a_wiped_broker_again(empty_snapshot, tmp_path, caplog):
    ledger = Ledger(empty_snapshot.url, f"sqlite:///{tmp_path}/app.db")

    async with ledger.running():
        await ledger.publish([1])
        await ledger.wait_until_booked(1)
        await anyio.to_thread.run_sync(empty_snapshot.restore)

        await eventually(ledger.groups)
        await ledger.publish([2])

        await ledger.wait_until_booked(2)
        await wait_for_loss_report(caplog)


@pytest.mark.full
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


@pytest.fixture
def empty_nats(tmp_path):
    with BROKERS["nats"](tmp_path) as broker:
        broker.snapshot()
        yield broker


@pytest.mark.full("nats")
async def test_a_wiped_topic_is_declared_again_with_its_number_of_partitions(empty_nats, tmp_path):
    database = f"sqlite:///{tmp_path}/app.db"
    async with Ledger(f"{empty_nats.url}&partitions=8", database).running(worker=False):
        pass

    ledger = Ledger(f"{empty_nats.url}&partitions=1", database)
    async with ledger.running(worker=False):
        await ledger.publish([1])
        await anyio.to_thread.run_sync(empty_nats.restore)
        await ledger.publish([2])

        async with ledger.app.backend.storage() as storage:
            findings = await storage.audit([TopicSpec("payments")])

    assert [finding.found for finding in findings if finding.setting == "shares"] == ["8"]


@pytest.mark.full("nats")
async def test_a_worker_reads_all_partitions_of_a_topic_that_another_process_declared_again(empty_nats):
    url = empty_nats.url.replace(SHORT_TIMEOUT, "member_timeout_seconds=20")
    before = Stage(lambda: open_backend(f"{url}&partitions=1"))
    after = Stage(lambda: open_backend(f"{url}&partitions=8"), before.topic)

    async with before.member_for(before.message()) as consumer:
        await consumer.handle(1)
        async with jetstream_of(empty_nats) as streams:
            await streams.purge_stream("reliamq-notes")
        await after.declare(GroupSpec("g", start="latest"))

        await after.publish(*[after.message(key=b"%d" % number) for number in range(16)])

        await consumer.handle(16)
