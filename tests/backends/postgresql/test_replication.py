"""With `durability = "replicated"`, PostgreSQL confirms only messages that a synchronous standby has."""

from __future__ import annotations

import time
from collections.abc import Iterator

import anyio
import pytest

from reliamq import DurabilityError, Reliamq, Settings
from reliamq.spi import Confirmation, Durability, InDoubt, Outcome, Rejection, RejectionReason, Severity
from reliamq.testing.conformance.dead_letters import record_of
from reliamq.testing.harness import Stage
from tests.backends.postgresql.test_postgresql import WAITING, Order, connected, stage_on
from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import PORTS, PostgresqlServer, run_postgresql, run_standby
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full]
Servers = tuple[PostgresqlServer, PostgresqlServer]


@pytest.fixture
def servers() -> Iterator[Servers]:
    """A primary and its synchronous standby."""
    ports = free_ports(2, PORTS)
    with run_postgresql(port=ports[0], fsync="on") as primary, run_standby(primary, port=ports[1]) as standby:
        primary.wait_for_standbys()
        yield primary, standby


def application(url: str, durability: str) -> tuple[Reliamq, Stage]:
    """Return an application, and a harness that publishes through the application's backend."""
    app = Reliamq(Settings(broker=url, durability=durability))
    orders = app.topic("orders", Order)

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order) -> None:
        pass

    return app, Stage(lambda: app.backend, "orders")


async def set_standby_names(url: str, names: str) -> None:
    """Change `synchronous_standby_names`, as Patroni does, and wait until the server has reloaded it."""
    async with connected(url) as admin:
        await admin.execute(f"ALTER SYSTEM SET synchronous_standby_names = '{names}'")
        await admin.execute("SELECT pg_reload_conf()")
        await eventually(lambda: admin.fetchval("SELECT current_setting('synchronous_standby_names') = $1", names))

    # The postmaster signals its sessions one by one, and accepts a new connection only after the last one.
    async with connected(url):
        pass


async def test_messages_are_rejected_while_synchronous_replication_is_off(servers: Servers) -> None:
    primary, _ = servers
    url = primary.url("postgres")
    replicated_app, replicated = application(url, "replicated")
    fsynced_app, fsynced = application(url, "fsynced")

    async with replicated_app, fsynced_app:
        await replicated.publish(replicated.message())
        await set_standby_names(url, "")

        (outcome,) = await replicated.send(replicated.message())
        assert isinstance(outcome, Rejection)
        assert outcome.reason is RejectionReason.UNAVAILABLE
        assert "synchronous_standby_names" in outcome.detail
        async with connected(url) as admin:
            assert await admin.fetchval("SELECT count(*) FROM reliamq_record") == 1

        async with replicated.backend.dead_letters() as dead_letters:
            (outcome,) = await dead_letters.add([record_of(replicated.message())], deadline=time.monotonic() + 20)
        assert not isinstance(outcome, Confirmation)

        await fsynced.publish(fsynced.message())

        await set_standby_names(url, "*")
        await replicated.publish(replicated.message())


async def test_a_relay_without_topics_requires_replication_too(servers: Servers) -> None:
    primary, _ = servers
    url = primary.url("postgres")
    relay = Reliamq(Settings(broker=url, durability="replicated"))
    stage = Stage(lambda: relay.backend)
    await stage.declare()

    async with relay:
        await set_standby_names(url, "")
        (outcome,) = await stage.send(stage.message())

    assert isinstance(outcome, Rejection)
    with pytest.raises(DurabilityError, match="synchronous_standby_names"):
        await relay.__aenter__()


async def test_a_commit_that_is_released_by_turning_synchronous_replication_off_is_in_doubt(servers: Servers) -> None:
    primary, standby = servers
    url = primary.url("postgres")
    app, stage = application(url, "replicated")
    outcomes: list[Outcome] = []

    async def send() -> None:
        outcomes.extend(await stage.send(stage.message()))

    async with app, connected(url) as admin, anyio.create_task_group() as tasks:
        standby.process.stop()
        tasks.start_soon(send)
        await eventually(lambda: admin.fetch(f"SELECT 1 {WAITING}"))
        await set_standby_names(url, "")

    (outcome,) = outcomes
    assert isinstance(outcome, InDoubt)
    assert "standby may lack it" in outcome.detail


async def test_the_audit_counts_only_synchronous_standbys(servers: Servers) -> None:
    primary, _ = servers
    url = primary.url("postgres")
    stage = stage_on(url)
    await stage.declare()

    async def audit(user: str, durability: Durability = Durability.REPLICATED) -> set[tuple[str, Severity]]:
        async with stage_on(url.replace("postgres@", f"{user}@")).backend.storage() as storage:
            findings = await storage.audit([stage.spec(durability=durability)])
        return {(finding.setting, finding.severity) for finding in findings}

    async with connected(url) as admin:
        await admin.execute("CREATE ROLE shop LOGIN; GRANT SELECT ON reliamq_note TO shop")
    assert await audit("postgres") == set()
    assert await audit("shop") == {("synchronous standbys", Severity.UNSEEN)}
    assert await audit("shop", Durability.FSYNCED) == set()

    await set_standby_names(url, "another_standby")
    async with connected(url) as admin:
        await eventually(lambda: admin.fetchval("SELECT sync_state = 'async' FROM pg_stat_replication"))
    assert await audit("postgres") == {("synchronous standbys", Severity.RISKS)}


async def test_messages_are_confirmed_after_the_servers_clock_has_stepped_back(servers: Servers) -> None:
    primary, _ = servers
    url = primary.url("postgres")
    async with connected(url) as admin:
        await admin.execute(
            """CREATE FUNCTION public.clock_timestamp() RETURNS timestamptz LANGUAGE sql
              AS $$ SELECT pg_catalog.clock_timestamp() - interval '1 hour' $$;
            ALTER DATABASE postgres SET search_path = public, pg_catalog"""
        )
    app, stage = application(url, "replicated")

    with anyio.fail_after(TIMEOUT_SECONDS):
        async with app:
            await stage.publish(stage.message())
