"""Workers with the same groups share the work of checking them."""

from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager

import anyio
import pytest

from reliamq import idempotency
from reliamq.database import open_engine
from reliamq.durability.checkpoints.monitor import IDLE_READ_SECONDS, JOINING_SECONDS, CheckpointMonitor
from reliamq.durability.reporting import DatabaseLossReporter
from reliamq.runtime.waits import Reason
from reliamq.settings import DEFAULT_TABLES
from reliamq.stores.lock_table.checkpoints import DatabaseCheckpoints
from reliamq.telemetry.health import ComponentHealth
from tests.core.checkpoints.ledger import loss_reports

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]

GROUP = ("orders", "books")


class Broker:
    """Keeps one checkpoint, and counts the requests."""

    def __init__(self):
        self.value = 0
        self.requests = Counter()

    @asynccontextmanager
    async def checkpoints(self):
        yield self

    async def read(self, groups):
        self.requests["read"] += 1
        return [self.value]

    async def write(self, groups, value):
        self.requests["write"] += 1
        self.value = max(self.value, value)


@pytest.fixture
async def database(tmp_path):
    async with open_engine(f"sqlite:///{tmp_path}/database.db") as engine:
        await idempotency.create_tables_async(engine)
        yield DatabaseCheckpoints(engine, DEFAULT_TABLES)


def monitoring(broker, database, health):
    return CheckpointMonitor(broker, {GROUP: health}, database, [GROUP], DatabaseLossReporter()).running()


@asynccontextmanager
async def worker(broker, database):
    health = ComponentHealth("books")
    health.waits.remove(Reason.CONNECTING)
    async with monitoring(broker, database, health):
        await anyio.sleep(2)
        yield health


async def test_the_first_checkpoint_of_a_group_is_written_at_once(database):
    broker = Broker()
    async with monitoring(broker, database, ComponentHealth("books")):
        await anyio.sleep(JOINING_SECONDS / 4)

        assert broker.value


@pytest.mark.parametrize("event", ["joined", "handled", "timeout"])
async def test_a_restarted_worker_joins_its_groups_first_and_then_reports_a_loss(database, caplog, event):
    async with worker(Broker(), database):
        pass

    wiped = Broker()
    health = ComponentHealth("books")
    async with monitoring(wiped, database, health):
        await anyio.sleep(JOINING_SECONDS / 4)
        assert not wiped.requests

        if event == "joined":
            health.waits.remove(Reason.CONNECTING)
        elif event == "handled":
            health.made_progress()
        await anyio.sleep(JOINING_SECONDS if event == "timeout" else JOINING_SECONDS / 4)

        assert len(loss_reports(caplog)) == 1


async def test_idle_workers_write_one_checkpoint_a_minute_together(database):
    broker = Broker()
    async with AsyncExitStack() as stack:
        for _ in range(4):
            await stack.enter_async_context(worker(broker, database))
        broker.requests.clear()
        await anyio.sleep(160)

    assert broker.requests["write"] == 2


async def test_a_group_that_another_worker_has_checked_is_skipped_only_once(database, caplog):
    broker = Broker()
    async with worker(broker, database):
        snapshot = broker.value
        async with worker(broker, database):
            assert broker.value > snapshot
        broker.requests.clear()

        await anyio.sleep(IDLE_READ_SECONDS)
        assert not broker.requests

        broker.value = snapshot
        await anyio.sleep(IDLE_READ_SECONDS)
        assert len(loss_reports(caplog)) == 1


async def test_one_of_several_busy_workers_advances_a_group_and_none_leaves_work_uncovered(database):
    broker = Broker()
    async with AsyncExitStack() as stack:
        workers = [await stack.enter_async_context(worker(broker, database)) for _ in range(4)]
        broker.requests.clear()
        for step in range(80):
            await anyio.sleep(0.25)
            workers[step % 4].made_progress()
        assert 15 <= broker.requests["write"] <= 25

        before = broker.value
        await anyio.sleep(3)
        assert broker.value > before
