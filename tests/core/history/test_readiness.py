"""Startup and the audit say beforehand that a loss could not be repaired."""

import logging
from collections.abc import Callable
from pathlib import Path

import pytest

from reliamq.operations.audit import audit_all
from reliamq.spi import WORKER_NUMBER, Finding, Severity
from reliamq.testing import run
from tests.core.history.reconciling import Order, Service
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]

Warnings = Callable[[], list[str]]


@pytest.fixture
def warnings(caplog: pytest.LogCaptureFixture) -> Warnings:
    caplog.set_level(logging.WARNING, "reliamq.recovery")
    return lambda: [message for message in caplog.messages if "cannot be repaired" in message]


async def audit(service: Service) -> list[Finding]:
    return [finding for finding in await audit_all(service.app) if finding.promise in ("O7", "I5")]


@pytest.mark.full
async def test_default_settings_are_reported_once_and_do_not_fail_the_audit(tmp_path: Path, warnings: Warnings) -> None:
    shop = Service(tmp_path, outbox={}).handle("billing")

    await shop.work()
    assert len(warnings()) == 1
    await shop.send(["a"])

    (warning,) = warnings()
    assert 'profile = "production"' in warning
    assert [finding.severity for finding in await audit(shop)] == [Severity.RISKS]


@pytest.mark.full
async def test_the_harness_an_explicit_zero_and_further_worker_processes_do_not_warn(
    tmp_path: Path, warnings: Warnings, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Service(tmp_path, outbox={}).handle("billing")
    async with run(shop.app, broker=f"embedded:///{tmp_path}/test.db") as stage:
        await shop.orders.publish(Order())
        await stage.settled()

    await Service(tmp_path, outbox={"keep": 0}).handle("billing").work()
    monkeypatch.setenv(WORKER_NUMBER, "1")
    await Service(tmp_path, outbox={}).handle("billing").work()

    assert not warnings()


@pytest.mark.full
async def test_the_profile_has_no_finding_and_its_audit_creates_no_file(tmp_path: Path, warnings: Warnings) -> None:
    shop = Service(tmp_path, outbox={}, profile="production").handle("billing")
    assert not await audit(shop)
    assert not (tmp_path / "shop.db").exists()

    await shop.send(["a"])
    await shop.work()

    assert not await audit(shop)
    assert not warnings()


@pytest.mark.full
async def test_a_service_that_only_consumes_learns_that_it_depends_on_its_publishers(tmp_path: Path) -> None:
    billing = Service(tmp_path, "billing", outbox={}, profile="production").handle("billing")
    await Service(tmp_path, outbox={}, groups=["billing"]).send(["a"])
    await billing.work()

    (finding,) = await audit(billing)

    assert (finding.severity, finding.setting) == (Severity.UNSEEN, "outbox.keep of the publishers")


@pytest.mark.full
async def test_a_listed_service_with_a_short_inbox_window_is_reported(tmp_path: Path, warnings: Warnings) -> None:
    billing = Service(tmp_path, "billing").handle("billing")
    shop = Service(tmp_path, outbox={"keep": "30d"}, services={"billing": {"database": billing.database}})
    await shop.start()
    assert [finding.severity for finding in await audit(shop)] == [Severity.UNSEEN]

    await billing.work()
    async with shop.running(shop.app.run_relay):
        (warning,) = await eventually(warnings)
    assert "service 'billing': worker.processed_window is 14 days" in warning
    assert 'worker.processed_window = "38d"' in warning

    await Service(tmp_path, "billing", worker={"processed_window": "38d"}).handle("billing").work()
    assert not await audit(shop)
