"""Two of the relays in web processes are active, and the others take over when they stop, freeze or fail."""

import signal
import sys
import uuid
from contextlib import AsyncExitStack
from unittest.mock import AsyncMock

import anyio
import psycopg
import pytest
from sqlalchemy import make_url

from reliamq import outbox
from reliamq.outbox.standby.election import TOLERATED_ROUNDS
from reliamq.outbox.standby.locks import SESSION_NAME, RelayLocks
from reliamq.outbox.wakeup.channel import LISTENER_NAME
from tests.integrations.web.relay_host import Host
from tests.support.memory_log import Fault, MemoryBroker
from tests.support.outbox import Order
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
SESSIONS = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"


@pytest.fixture(autouse=True)
def short_rounds(monkeypatch):
    monkeypatch.setattr("reliamq.outbox.standby.election.ROUND_SECONDS", 0.1)


@pytest.fixture
def broker():
    return f"memory://{uuid.uuid4().hex}"


async def start(stack, *hosts):
    return [await stack.enter_async_context(host.serving()) for host in hosts]


async def wait_for_count(url, rows, expected):
    async def matches():
        return await sql(url, f"SELECT count(*) {rows}") == [expected]

    await eventually(matches)


async def wait_for_sessions(url, name, expected):
    await wait_for_count(url, f"{SESSIONS} AND application_name = '{name}'", expected)


async def wait_until_sent(url):
    await wait_for_count(url, "FROM reliamq_outbox", 0)


@pytest.mark.parametrize("driver", ["psycopg", pytest.param("asyncpg", marks=pytest.mark.full)])
async def test_a_third_relay_is_ready_on_standby_until_another_stops(postgresql_url, broker, driver):
    url = postgresql_url.replace("postgresql:", f"postgresql+{driver}:")
    first, second, third = (Host(url, broker) for _ in range(3))
    stop_first = anyio.Event()

    async def serve_first(task_status):
        async with first.serving():
            task_status.started()
            await stop_first.wait()

    async with anyio.create_task_group() as tasks:
        await tasks.start(serve_first)
        async with second.serving(), third.serving():
            assert (first.is_active, second.is_active, third.is_active) == (True, True, False)
            await wait_for_sessions(url, LISTENER_NAME, 2)

            stop_first.set()
            await eventually(lambda: third.is_active)

    await wait_for_count(url, SESSIONS, 0)


@pytest.mark.parametrize("driver", ["psycopg", pytest.param("asyncpg", marks=pytest.mark.full)])
@pytest.mark.parametrize("stops_in_renewal", [False, True], ids=["at-any-time", "in-a-renewal"])
async def test_relays_that_stop_together_keep_sending_until_a_successor_is_active(
    postgresql_url, broker, monkeypatch, caplog, driver, stops_in_renewal
):
    """C17"""
    for limit in ("HANDOVER_ROUNDS", "CLAIM_ROUNDS", "TIMEOUT_SECONDS"):
        monkeypatch.setattr(f"reliamq.outbox.standby.election.{limit}", 1000)
    url = postgresql_url.replace("postgresql:", f"postgresql+{driver}:")
    stop = anyio.Event()
    may_take = anyio.Event()
    stopped = []
    renewing = set()
    renew = RelayLocks.renew
    take = RelayLocks.take

    async def note_renewal(locks):
        await renew(locks)
        renewing.add(locks)
        while stops_in_renewal and not stop.is_set():
            await locks._connection.exec_driver_sql("SELECT pg_sleep(0.1)")

    async def take_later(locks):
        await may_take.wait()
        await take(locks)

    async def serve(task_status):
        async with Host(url, broker).serving():
            task_status.started()
            await stop.wait()
        stopped.append(True)

    successor = Host(url, broker)
    async with anyio.create_task_group() as old_hosts:
        for _ in range(2):
            await old_hosts.start(serve)
        monkeypatch.setattr(RelayLocks, "renew", note_renewal)
        monkeypatch.setattr(RelayLocks, "take", take_later)
        await eventually(lambda: len(renewing) == 2)

        async with successor.serving():
            stop.set()
            await wait_for_sessions(postgresql_url, SESSION_NAME, 0)
            await successor.commit()
            await wait_until_sent(postgresql_url)
            assert not successor.is_active

            may_take.set()
            await eventually(lambda: successor.is_active and len(stopped) == 2)
            monkeypatch.undo()  # this relay has no successor

    assert "cannot elect" not in caplog.text
    assert "waits for the database" not in caplog.text


async def test_a_renewal_without_an_answer_does_not_prevent_the_stop(postgresql_url, broker, monkeypatch):
    monkeypatch.setattr("reliamq.outbox.standby.election.TIMEOUT_SECONDS", 100_000)
    is_renewing = anyio.Event()

    async def never_return(locks):
        is_renewing.set()
        await anyio.sleep_forever()

    monkeypatch.setattr(RelayLocks, "renew", never_return)

    async with Host(postgresql_url, broker).serving():
        await eventually(is_renewing.is_set)

    await wait_for_count(postgresql_url, SESSIONS, 0)


async def test_the_only_relay_stops_without_waiting_for_a_successor(postgresql_url, broker, monkeypatch):
    checks = AsyncMock(return_value=None)
    monkeypatch.setattr(RelayLocks, "longest_held_seconds", checks)

    async with Host(postgresql_url, broker).serving():
        await wait_for_sessions(postgresql_url, SESSION_NAME, 1)

    checks.assert_not_called()


@pytest.mark.full
async def test_the_last_relay_stops_without_a_successor(postgresql_url, broker, monkeypatch):
    monkeypatch.setattr("reliamq.outbox.standby.election.HANDOVER_ROUNDS", 100_000)
    answers = []
    longest_held_seconds = RelayLocks.longest_held_seconds

    async def record_answer(locks):
        answers.append(await longest_held_seconds(locks))
        return answers[-1]

    monkeypatch.setattr(RelayLocks, "longest_held_seconds", record_answer)
    monkeypatch.setattr(RelayLocks, "has_peers", property(lambda _: True, lambda *_: None), raising=False)

    async with Host(postgresql_url, broker).serving():
        await wait_for_sessions(postgresql_url, SESSION_NAME, 1)

    assert set(answers) == {None}
    await wait_for_count(postgresql_url, SESSIONS, 0)


@pytest.mark.full
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
async def test_a_standby_relay_notifies_on_one_connection_and_takes_over(postgresql_url, broker, fault):
    command = [sys.executable, "-m", "tests.integrations.web.relay_host", postgresql_url, broker]
    async with AsyncExitStack() as stack:
        processes = []
        for _ in range(2):
            process = await stack.enter_async_context(await anyio.open_process(command, stdout=None, stderr=None))
            stack.callback(lambda process=process: process.returncode is None and process.kill())
            processes.append(process)
        await wait_for_sessions(postgresql_url, LISTENER_NAME, 2)

        (host,) = await start(stack, Host(f"{postgresql_url}&application_name=standby", broker, poll="1h"))
        with psycopg.connect(postgresql_url) as connection:
            outbox.insert(connection, host.topic, Order(account="a", number=0))
        outbox.wake_relays()
        await wait_until_sent(postgresql_url)
        assert not await sql(postgresql_url, f"SELECT pid {SESSIONS} AND query ~ '^NOTIFY'")
        await wait_for_sessions(postgresql_url, "standby", 1)

        await host.commit()
        await wait_until_sent(postgresql_url)
        await wait_for_count(postgresql_url, "FROM reliamq_outbox_lease WHERE owner IS NOT NULL", 0)
        assert not host.is_active

        for process in processes:
            process.send_signal(fault)
        await host.commit()
        await wait_until_sent(postgresql_url)
        assert host.is_active

        if fault == signal.SIGSTOP:
            for process in processes:
                process.send_signal(signal.SIGCONT)
            await wait_for_sessions(postgresql_url, SESSION_NAME, 2)
            await wait_for_sessions(postgresql_url, LISTENER_NAME, 2)


@pytest.mark.full
async def test_relays_that_cannot_send_are_replaced_and_can_return(postgresql_url):
    memory = MemoryBroker()
    cut_off = set()

    def backend(number):
        return memory.backend(
            lambda operation, _: Fault.LOST_REQUEST if operation == "append" and number in cut_off else None
        )

    async with AsyncExitStack() as stack:
        hosts = await start(stack, *(Host(postgresql_url, backend(number), deadline="2s") for number in range(4)))

        for capable in (3, 0):
            cut_off = {0, 1, 2, 3} - {capable}
            await hosts[0].commit()
            await wait_until_sent(postgresql_url)
            await eventually(lambda: sum(host.is_active for host in hosts) <= 3)


@pytest.mark.full
async def test_a_relay_keeps_its_lock_after_one_failed_batch(postgresql_url, monkeypatch):
    faults = [Fault.LOST_REQUEST]
    backend = MemoryBroker().backend(lambda operation, _: faults.pop() if operation == "append" and faults else None)
    renewals = []
    renew = RelayLocks.renew
    monkeypatch.setattr(RelayLocks, "renew", lambda locks: renewals.append(locks) or renew(locks))
    holder = f"SELECT pid {SESSIONS} AND application_name = '{SESSION_NAME}'"

    host = Host(postgresql_url, backend, deadline="2s")
    async with host.serving():
        before = await sql(postgresql_url, holder)
        await host.commit()
        await wait_until_sent(postgresql_url)
        renewals.clear()
        await eventually(lambda: len(renewals) > TOLERATED_ROUNDS)

        assert not faults
        assert await sql(postgresql_url, holder) == before


@pytest.mark.full
async def test_a_relay_with_other_topics_is_active_beside_two_others(postgresql_url, broker):
    async with AsyncExitStack() as stack:
        hosts = await start(stack, *(Host(postgresql_url, broker, topic) for topic in ("orders", "orders", "refunds")))
        assert all(host.is_active for host in hosts)


@pytest.mark.full
async def test_two_relays_are_active_again_after_all_connections_were_lost(postgresql_url, broker, caplog):
    async with AsyncExitStack() as stack:
        hosts = await start(stack, *(Host(postgresql_url, broker) for _ in range(3)))
        await sql(postgresql_url, f"SELECT pg_terminate_backend(pid, 5000) {SESSIONS}")

        await wait_for_sessions(postgresql_url, SESSION_NAME, 2)
        await eventually(lambda: sum(host.is_active for host in hosts) == 2)
        await hosts[2].commit()
        await wait_until_sent(postgresql_url)

    assert "cannot elect" not in caplog.text


@pytest.mark.full("postgresql")
@pytest.mark.parametrize("obstacle", ["sqlite", "listen", "pooler", "privilege"])
async def test_without_notifications_or_an_election_all_are_active(postgresql_url, broker, obstacle, tmp_path, caplog):
    async with AsyncExitStack() as stack:
        url = postgresql_url
        if obstacle == "sqlite":
            url = f"sqlite:///{tmp_path}/shop.db"
        elif obstacle == "pooler":
            url = stack.enter_context(run_pgbouncer(url))
        elif obstacle == "privilege":
            role = f"web_{make_url(url).database}"
            revoke = "REVOKE EXECUTE ON FUNCTION pg_try_advisory_lock(bigint) FROM PUBLIC"
            await sql(url, f"CREATE ROLE {role} LOGIN", f"GRANT ALL ON SCHEMA public TO {role}", revoke)
            url = url.replace("postgres@", f"{role}@")

        options = {"listen": False} if obstacle == "listen" else {}
        hosts = await start(stack, *(Host(url, broker, **options) for _ in range(3)))
        assert all(host.is_active for host in hosts)
        await hosts[2].commit()
        await wait_until_sent(url)

    warnings = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert any("cannot elect" in warning for warning in warnings) == (obstacle == "privilege")
