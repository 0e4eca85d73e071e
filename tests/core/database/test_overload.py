"""A database that answers slowly gets less work from background tasks, and does not count as unreachable."""

import asyncio
import time
from itertools import pairwise

import pytest
from sqlalchemy import event

from reliamq.database.pools import shared_engines
from reliamq.database.sqlalchemy_internals import await_in_listener
from reliamq.monitoring import DatabaseMonitor
from reliamq.runtime.polling import poll
from reliamq.runtime.tasks import background_tasks
from reliamq.settings import TableSettings
from reliamq.spi import StoreUnavailable
from reliamq.stores.lock_table.pauses import SqlPauses

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


@pytest.fixture
def url(tmp_path):
    return f"sqlite:///{tmp_path}/shop.db"


@pytest.fixture
def probes(monkeypatch):
    """The start times of the monitor's probes, none of which is answered."""
    times = []

    async def fail(_monitor, _url):
        times.append(time.monotonic())
        raise TimeoutError

    monkeypatch.setattr(DatabaseMonitor, "_probe", fail)
    return times


def delay(engine, name, seconds):
    """Delay each of the engine's events with this name, and return the list of their start times."""
    times = []

    @event.listens_for(engine.sync_engine, name)
    def wait(*_):
        times.append(time.monotonic())
        await_in_listener(asyncio.sleep(seconds))

    return times


async def hold_connection(engine, seconds):
    async with engine.connect():
        await asyncio.sleep(seconds)


async def test_background_work_opens_slow_connections_one_at_a_time_and_pauses_in_between(url):
    async with shared_engines.use(url) as shared:
        await hold_connection(shared.engine, 0)
        connects = delay(shared.engine, "do_connect", 6)

        await asyncio.gather(*(hold_connection(shared.engine, 60) for _ in range(5)))

    assert [later - earlier for earlier, later in pairwise(connects)] == pytest.approx([12, 12, 12], abs=0.1)


async def test_a_returned_connection_is_used_while_another_is_still_being_opened(url):
    async with shared_engines.use(url) as shared:
        await hold_connection(shared.engine, 0)
        connects = delay(shared.engine, "do_connect", 20)
        started_at = time.monotonic()

        async with background_tasks(hold_connection(shared.engine, 5), hold_connection(shared.engine, 0)):
            await asyncio.sleep(3)
            await hold_connection(shared.engine, 0)

            assert time.monotonic() - started_at == pytest.approx(5, abs=0.1)
            assert len(connects) == 1


async def test_without_an_open_connection_no_task_waits_for_the_attempts_of_others(url):
    async with shared_engines.use(url) as shared:
        connects = delay(shared.engine, "do_connect", 30)

        async with background_tasks(*(hold_connection(shared.engine, 0) for _ in range(3))):
            await asyncio.sleep(5)

            assert len(connects) == 3


async def test_a_read_that_needs_several_slow_replies_outlasts_its_timeout(url):
    async with shared_engines.use(url) as shared:
        delay(shared.engine, "do_connect", 7)
        delay(shared.engine, "before_cursor_execute", 7)

        assert await SqlPauses(shared.engine, TableSettings()).read(["books"]) == {}


async def test_a_read_without_any_reply_times_out(url):
    async with shared_engines.use(url) as shared:
        delay(shared.engine, "before_cursor_execute", 3600)
        started_at = time.monotonic()

        with pytest.raises(StoreUnavailable, match="TimeoutError"):
            await SqlPauses(shared.engine, TableSettings()).read(["books"])

    assert time.monotonic() - started_at == pytest.approx(10, abs=0.1)


async def test_replies_to_any_background_work_show_that_the_database_is_reachable(url, probes):
    monitor = DatabaseMonitor()

    async def query():
        async with shared.engine.connect() as connection:
            await connection.exec_driver_sql("SELECT 1")

    async with shared_engines.use(url) as shared, monitor.running(url), background_tasks(poll(query, 1)):
        await asyncio.sleep(60)

    assert not monitor.is_unreachable
    assert probes == []


@pytest.mark.parametrize(("prompt_seconds", "probe_after", "unreachable_after"), [(0, 23, 30), (60, 3, 10)])
async def test_a_database_that_was_slow_in_the_last_minute_gets_more_time(
    url, probes, prompt_seconds, probe_after, unreachable_after
):
    monitor = DatabaseMonitor()

    async with monitor.running(url):
        await asyncio.sleep(6.5)
        monitor.record_response()
        for _ in range(prompt_seconds):
            await asyncio.sleep(1)
            monitor.record_response()

        probes.clear()
        silent_since = time.monotonic()
        await asyncio.sleep(unreachable_after - 1)
        assert not monitor.is_unreachable

        await asyncio.sleep(1)
        assert monitor.is_unreachable

    assert probes[0] - silent_since == pytest.approx(probe_after, abs=1)
