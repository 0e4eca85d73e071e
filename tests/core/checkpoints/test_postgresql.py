"""S5: one PostgreSQL server is both the database and the broker, so a restore also removes effects."""

from contextlib import suppress

import anyio
import pytest

from reliamq.backends import open_backend
from reliamq.database import open_engine
from reliamq.settings import TableSettings
from reliamq.spi import BrokerUnavailable, Durability
from reliamq.stores.lock_table.checkpoints import DatabaseCheckpoints
from reliamq.testing.harness import Stage
from tests.core.checkpoints.ledger import Ledger, wait_for_loss_report
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.servers.restorable import SHORT_TIMEOUT, run_restorable_postgresql
from tests.support.waiting import eventually

pytestmark = [pytest.mark.full("postgresql"), pytest.mark.anyio]


@pytest.fixture
def server(tmp_path):
    with run_restorable_postgresql(tmp_path) as restorable:
        yield restorable


@pytest.fixture(params=["direct", "pgbouncer"])
def broker_url(request, server):
    if request.param == "direct":
        yield server.url
    else:  # it hides the restart from the broker's connections
        with run_pgbouncer(server.url.partition("?")[0]) as url:
            yield f"{url}?{SHORT_TIMEOUT}"


async def test_a_consumer_that_joined_after_the_snapshot_reports_the_restore(server, caplog):
    stage = Stage(lambda: open_backend(server.url))
    await stage.declare(durability=Durability.DEVELOPMENT)
    await stage.publish(stage.message())
    server.snapshot()

    async with stage.member() as consumer:
        await consumer.handle(1)
        server.restore()

        async def receive():
            with suppress(BrokerUnavailable):
                return await consumer.receive()

        await eventually(receive)

    await wait_for_loss_report(caplog)


async def test_a_message_whose_effect_was_undone_by_a_restore_is_handled_again(server, broker_url, caplog):
    ledger = Ledger(broker_url, server.url.partition("?")[0])

    async with ledger.running():
        ledger.blocked = True
        await ledger.publish([1])
        await anyio.to_thread.run_sync(server.snapshot)
        ledger.blocked = False
        await ledger.wait_until_booked(1)
        await ledger.wait_until_idle()

        await anyio.to_thread.run_sync(server.restore)

        await ledger.wait_until_booked(1)
        assert await ledger.booked() == [1]
        await wait_for_loss_report(caplog)


async def test_workers_that_start_together_store_their_first_checkpoint_without_an_error(server):
    database_url = server.url.partition("?")[0]
    groups = [("payments", "ledger")]

    async def advance(checkpoints):
        await checkpoints.confirm(groups, await checkpoints.reserve(groups, 0, lambda state: None))

    async with Ledger(server.url, database_url).running(worker=False), open_engine(database_url) as engine:
        for broker_url in ("first", "second", "third"):
            checkpoints = DatabaseCheckpoints(engine, TableSettings(), broker_url)
            async with anyio.create_task_group() as workers:
                for _ in range(4):
                    workers.start_soon(advance, checkpoints)

            state = await checkpoints.read(groups)
            assert state.confirmed[groups[0]] == state.reserved[groups[0]] > 0
