"""A process is rolled back to the previous broker alone, after its topics have moved."""

import logging
from dataclasses import replace

import anyio
import pytest

from reliamq import Rejected
from reliamq.telemetry.registry import metrics_registry
from tests.core.deployment.migration.system import CAPABILITIES, NEW, OLD, Order, System
from tests.support.jobs import run_job
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
SETTINGS = f'`broker = "{NEW}"` and `previous_broker = "{OLD}"`'


@pytest.fixture
async def system(virtual_time, tmp_path, monkeypatch):
    """No service runs yet. The brokers are durable, so that deployments are recorded."""
    monkeypatch.setattr(metrics_registry, "enabled", False)
    system = System(tmp_path, monkeypatch)
    system.capabilities = replace(CAPABILITIES, survives_restart=True)
    yield system

    system.down.clear()
    for service in list(system.running):
        await system.stop(service)


async def migrate(system: System) -> None:
    for service in ("billing", "shop"):
        await system.start(service, NEW, OLD, has_relay=False)
    await system.wait_for_state("done")
    for service in ("billing", "shop"):
        await system.stop(service)


def gauge(name: str) -> dict[str, float]:
    """Return the values of a gauge by their last label."""
    return {labels[-1][1]: values[0] for (its, labels), values in metrics_registry.read().items() if its == name}


async def test_a_worker_that_receives_nothing_is_not_ready_and_has_a_finding_and_no_lag(system, caplog):
    await migrate(system)
    metrics_registry.enabled = True
    app = (await system.start("billing", OLD, has_relay=False)).app
    await anyio.sleep(15)

    assert not app.health().ready
    assert "topic 'orders': it is on another broker" in app.health().not_ready[0]
    assert gauge("reliamq.findings")["risks-messages"] == 2
    assert (gauge("reliamq.group.unfinished"), gauge("reliamq.group.oldest.age")) == ({}, {})

    errors = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
    assert errors
    assert all(SETTINGS in str(advice) for advice in (*errors, *(await app.status()).findings))


@pytest.mark.full
async def test_a_relay_and_a_publisher_name_the_settings_that_resolve_it(system, caplog):
    await migrate(system)
    await system.start("billing", NEW)
    await system.start("shop", NEW)
    await anyio.sleep(15)
    app = (await system.start("shop", OLD, has_worker=False)).app
    await anyio.sleep(15)

    assert "it is on another broker" in str(app.health().not_ready)
    with pytest.raises(Rejected, match=SETTINGS):
        await app.topics["orders"].publish(Order(number=0, account=0))
    assert [
        record.message
        for record in caplog.records
        if record.levelno == logging.ERROR and SETTINGS not in record.message
    ] == []

    await system.place()
    await system.deploy("shop", NEW, OLD)
    await system.assert_every_order_is_finished_once_and_in_order()
    await eventually(lambda: system.app("shop").health().ready)


@pytest.mark.full
async def test_a_process_that_is_ahead_of_the_migration_gets_the_same_settings(system):
    await system.start("billing", OLD)
    await system.start("shop", NEW, OLD)
    await anyio.sleep(10)
    await system.deploy("shop", NEW)

    assert {finding.fix for finding in (await system.app("shop").status()).findings} == {f"Set {SETTINGS}"}


@pytest.mark.full
async def test_accepted_findings_are_counted_separately_and_a_failed_check_is_not_zero(system):
    await migrate(system)
    names = [finding.name for finding in (await system.create_app("billing", OLD).status()).findings]
    app = system.create_app("billing", OLD, accepted_findings=names)
    metrics_registry.enabled = True

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(app.watch)
        await run_job(app, "finding-gauges")
        assert gauge("reliamq.findings").items() >= {"accepted": 2, "risks-messages": 0, "could-not-be-seen": 0}.items()

        system.down.add(OLD)
        await run_job(app, "finding-gauges")
        assert list(gauge("reliamq.findings")) == ["could-not-be-seen"]
        tasks.cancel_scope.cancel()

    assert gauge("reliamq.findings") == {}
