"""After a failover, the relay sends every message that was committed on both servers (O1 O3)."""

from __future__ import annotations

import gc
from collections.abc import Iterator

import anyio
import pytest

from reliamq import outbox
from reliamq.database import open_engine
from reliamq.durability.audit import audit_database
from reliamq.outbox import SqlOutboxStore
from tests.support.outbox import Recorder, add, first_occurrences, relaying
from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import PostgresqlServer, run_postgresql, run_standby
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full("postgresql"), pytest.mark.xdist_group("own databases")]
PORTS = range(16_000, 17_000)


@pytest.fixture(autouse=True)
def collect_garbage() -> Iterator[None]:
    """Make the warning about an unclosed connection fail the test that leaked it."""
    yield
    gc.collect()


@pytest.fixture
def pair() -> Iterator[tuple[PostgresqlServer, PostgresqlServer]]:
    """A primary and its synchronous standby."""
    first, second = free_ports(2, PORTS)
    with run_postgresql(port=first) as primary, run_standby(primary, port=second) as standby:
        primary.wait_for_standbys()
        yield primary, standby


async def test_a_failover_to_the_standby_loses_no_message_and_no_order(
    pair: tuple[PostgresqlServer, PostgresqlServer],
) -> None:
    primary, standby = pair
    hosts = "&".join(f"host=127.0.0.1:{server.port}" for server in pair)
    recorder = Recorder()
    async with open_engine(f"postgresql://postgres@/postgres?{hosts}&target_session_attrs=read-write") as engine:
        await outbox.create_tables_async(engine)
        assert await _is_in_recovery(standby)
        added = await add(engine, *(("abc"[number % 3], number) for number in range(300)))
        async with relaying(SqlOutboxStore(engine), recorder, lease=1, batch=20):
            await eventually(lambda: recorder.stored)
            primary.process.kill()
            await anyio.sleep(0.5)
            standby.promote()
            await eventually(lambda: _are_sent(recorder, added))
            added += await add(engine, *(("abc"[number % 3], number) for number in range(300, 330)))
            await eventually(lambda: _are_sent(recorder, added))

    for offset, account in enumerate("abc"):
        assert first_occurrences(recorder.numbers(account)) == list(range(offset, 330, 3))


async def _is_in_recovery(standby: PostgresqlServer) -> bool:
    """Return whether the audit reports the server as read-only."""
    async with open_engine(standby.url("postgres")) as engine:
        return "in recovery" in {finding.setting for finding in await audit_database(engine)}


async def _are_sent(recorder: Recorder, added: list[str]) -> bool:
    return set(added) <= {message.id for message in recorder.stored}
