"""If a broker loses all checkpoints together, one of them advances for the messages of all groups of a worker."""

from collections import Counter
from contextlib import asynccontextmanager

import anyio
import pytest

from reliamq import idempotency
from reliamq.database import open_engine
from reliamq.durability.checkpoints.monitor import CheckpointMonitor
from reliamq.durability.reporting import DatabaseLossReporter
from reliamq.runtime.waits import Reason
from reliamq.settings import DEFAULT_TABLES
from reliamq.stores.lock_table.checkpoints import DatabaseCheckpoints
from reliamq.telemetry.health import ComponentHealth
from tests.core.checkpoints.ledger import loss_reports

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]

AUDIT, BOOKS, MAIL = GROUPS = [("orders", name) for name in ("audit", "books", "mail")]


class Broker:
    def __init__(self, *, are_lost_together=True):
        self._are_lost_together = are_lost_together
        self.values = {}
        self.reads = Counter()
        self.writes = Counter()

    @asynccontextmanager
    async def checkpoints(self):
        yield self

    async def read(self, groups):
        self.reads.update(groups)
        return [self.values.get(group, 0) for group in groups]

    async def write(self, groups, value):
        self.writes.update(groups)
        self.values |= {group: max(self.values.get(group, 0), value) for group in groups}


@pytest.fixture
async def database(tmp_path):
    async with open_engine(f"sqlite:///{tmp_path}/database.db") as engine:
        await idempotency.create_tables_async(engine)
        yield DatabaseCheckpoints(engine, DEFAULT_TABLES)


@asynccontextmanager
async def worker(broker, database, groups=GROUPS):
    """Yield the health of each group. `AUDIT` has no inbox."""
    components = {group: ComponentHealth(group[1]) for group in groups}
    for health in components.values():
        health.waits.remove(Reason.CONNECTING)

    async with CheckpointMonitor(broker, components, database, [BOOKS, MAIL], DatabaseLossReporter()).running():
        await anyio.sleep(2)
        broker.reads.clear()
        broker.writes.clear()
        yield components


async def handle_messages(components, seconds):
    for _ in range(4 * seconds):
        for group in (AUDIT, MAIL):
            components[group].made_progress()
        await anyio.sleep(0.25)


@pytest.mark.parametrize(("are_lost_together", "written"), [(True, {BOOKS}), (False, {AUDIT, MAIL})])
async def test_a_checkpoint_advances_every_second(database, are_lost_together, written):
    broker = Broker(are_lost_together=are_lost_together)
    async with worker(broker, database) as components:
        await handle_messages(components, 10)

        assert broker.writes.keys() == written
        assert all(9 <= count <= 11 for count in broker.writes.values())


async def test_a_loss_of_two_seconds_is_reported_within_a_second(database, caplog):
    broker = Broker()
    async with worker(broker, database) as components:
        await handle_messages(components, 3)
        snapshot = dict(broker.values)
        await handle_messages(components, 2)

        broker.values = snapshot
        await handle_messages(components, 1)
        await anyio.sleep(0.1)

        assert len(loss_reports(caplog)) == 1


async def test_a_restore_during_a_reservation_is_reported(database, caplog, monkeypatch):
    broker = Broker()
    reserve = database.reserve

    async def reserve_and_restore(*arguments):
        monkeypatch.setattr(database, "reserve", reserve)
        broker.values = snapshot
        return await reserve(*arguments)

    async with worker(broker, database) as components:
        snapshot = dict(broker.values)
        await handle_messages(components, 3)

        monkeypatch.setattr(database, "reserve", reserve_and_restore)
        await handle_messages(components, 2)

        assert len(loss_reports(caplog)) == 1


async def test_a_stopping_worker_advances_each_group_that_has_handled_messages(database):
    """The next worker may lack the group that stood for the others."""
    broker = Broker()
    async with worker(broker, database) as components:
        await handle_messages(components, 3)
        await anyio.sleep(3)

    assert broker.writes[AUDIT] == broker.writes[MAIL] == 1


@pytest.mark.parametrize(("are_lost_together", "count"), [(True, 2), (False, 3)])
async def test_an_idle_worker_reads_only_as_many_checkpoints_as_it_needs(database, are_lost_together, count):
    broker = Broker(are_lost_together=are_lost_together)
    async with worker(broker, database):
        await anyio.sleep(50)

        assert list(broker.reads.values()) == [3] * count


async def test_an_idle_worker_advances_every_checkpoint_once_a_minute(database):
    broker = Broker()
    async with worker(broker, database):
        await anyio.sleep(135)

        assert broker.writes == dict.fromkeys(GROUPS, 2)


@pytest.mark.parametrize("busy_seconds", [0, 5])
async def test_the_loss_of_a_checkpoint_that_a_stopped_worker_wrote_is_reported(database, caplog, busy_seconds):
    broker = Broker()
    async with worker(broker, database) as components:
        snapshot = dict(broker.values)
        async with worker(broker, database, groups=[MAIL]):
            pass

        broker.values = snapshot
        await handle_messages(components, busy_seconds)
        await anyio.sleep(30 - busy_seconds)

        assert ["'mail'" in report for report in loss_reports(caplog)] == [True]


async def test_after_a_loss_every_checkpoint_is_compared_and_written_at_once(database, caplog):
    broker = Broker()
    async with worker(broker, database) as components:
        broker.values.clear()
        await handle_messages(components, 3)

        assert broker.values.keys() == set(GROUPS)
        caplog.clear()
        await anyio.sleep(120)
        assert loss_reports(caplog) == []
