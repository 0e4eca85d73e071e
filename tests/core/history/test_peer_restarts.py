"""The restart of another service causes no warning, and verifies nothing. A longer outage is reported."""

from __future__ import annotations

import logging
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager
from datetime import timedelta
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from starlette.responses import Response

from reliamq import Reliamq
from reliamq.history.reconciliation.continuous import restarts, rounds
from reliamq.history.retention import expiry
from reliamq.operations.audit import audit_all
from reliamq.spi import Finding
from reliamq.ui import Page, audit
from tests.core.history.reconciling import Service
from tests.core.history.test_noticed_losses import record_loss
from tests.core.history.test_restores import Scene
from tests.integrations.ui.conftest import client_of, poll_page
from tests.support.dashboards import READERS, TOKEN, serving
from tests.support.jobs import run_job
from tests.support.tenants import sql
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]
ALWAYS_DUE = {"every": timedelta(microseconds=1)}


@pytest.fixture(autouse=True)
def _without_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rounds, "DELAY_SECONDS", 0.0)
    monkeypatch.setattr(rounds, "RECHECK", rounds.Budget("recheck", "open", 1e12, 0))
    for module in (restarts, expiry, audit):
        monkeypatch.setattr(module, "RESTART_SECONDS", 3600.0)


class Proxy:
    """Forwards to a dashboard. With a `status`, it forwards `remaining` more requests, and then fails."""

    def __init__(self, page: Page) -> None:
        self.page = page
        self.status: int | None = None
        self.remaining = 0
        self.settings = {"token": TOKEN}

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        self.remaining -= 1
        await (Response("<html>", self.status) if self.status and self.remaining < 0 else self.page)(
            scope, receive, send
        )


@asynccontextmanager
async def behind_proxy(folder: Path) -> AsyncIterator[tuple[Scene, Proxy]]:
    billing = Service(folder, "billing").handle("billing")
    await billing.start()
    await billing.age(30)
    proxy = Proxy(Page(billing.app, READERS))

    async with aclosing(proxy.page), serving(proxy) as proxy.settings["url"]:
        shop = Service(folder, groups=["billing"])
        checker = Service(folder, groups=["billing"], services={"billing": proxy.settings}, reconcile=ALWAYS_DUE)
        async with shop.app, billing.app, checker.app:
            yield Scene(shop, billing, checker), proxy


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("status", [502, *full(503, 504)])
async def test_the_last_result_stays_during_a_restart(
    tmp_path: Path, status: int, caplog: pytest.LogCaptureFixture
) -> None:
    async with behind_proxy(tmp_path) as (scene, proxy):
        before = await scene.round()
        await scene.shop.send(["lost"])
        scene.shop.lose("lost")

        proxy.status = status
        assert [await scene.round(), await scene.round()] == [before, before]
        assert warnings_in(caplog) == []

        proxy.status = None
        assert (await scene.round()).missing == 1


@pytest.mark.full
async def test_a_restart_may_begin_at_any_request_of_a_round(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with behind_proxy(tmp_path) as (scene, proxy):
        before = await scene.round()
        await scene.deliver("1")

        proxy.status = 502
        for requests in count():
            proxy.remaining = requests
            status = await scene.round()
            if proxy.remaining >= 0:
                break
            assert status == before

    assert (status.is_complete, status.unknown, warnings_in(caplog)) == (True, 0, [])
    assert status.verified_until > before.verified_until


@pytest.mark.full
async def test_a_longer_outage_is_reported_and_the_next_restart_is_not(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with behind_proxy(tmp_path) as (scene, proxy):
        before = await scene.round()
        await scene.deliver("1")
        proxy.status = 502
        await scene.round()

        await sql(
            scene.shop.database,
            "UPDATE reliamq_history_progress SET state = json_replace(state, '$.unavailable_since.billing', 0) "
            "WHERE name = 'reconciliation/details'",
        )
        for status in (await scene.round(), await scene.round()):
            assert (status.unknown, status.is_complete, status.checked_at) == (1, False, before.checked_at)
        assert "reconciliation is incomplete: the dashboard of service 'billing'" in caplog.text

        proxy.status = None
        await scene.verify()
        proxy.status = 502
        assert (await scene.round()).is_complete


@pytest.mark.full
@pytest.mark.parametrize("status", [401, 404, 409, 500])
async def test_other_errors_are_reported_at_once(tmp_path: Path, status: int, caplog: pytest.LogCaptureFixture) -> None:
    async with behind_proxy(tmp_path) as (scene, proxy):
        await scene.deliver("1")
        proxy.status = status
        assert (await scene.round()).unknown == 1

    assert f"HTTP {status}" in str(warnings_in(caplog))


@pytest.mark.full
async def test_a_restart_does_not_hide_a_loss(tmp_path: Path) -> None:
    async with behind_proxy(tmp_path) as (scene, proxy):
        await scene.deliver("1")
        await scene.verify()

        proxy.status = 502
        await record_loss(scene.shop.database, "broker")
        assert await scene.doubts(await scene.round(), "1")


@pytest.mark.full
async def test_a_group_that_appears_during_a_restart_is_checked_for_older_messages(tmp_path: Path) -> None:
    async with behind_proxy(tmp_path) as (scene, proxy):
        await scene.deliver("1")
        await scene.verify()

        proxy.status = 502
        await Service(tmp_path, "unlisted").handle("mail").work()
        await scene.round()
        proxy.status = None
        assert [group.group for group in (await scene.round()).affected] == ["mail"]


@pytest.mark.full
@pytest.mark.parametrize("lacking", ["dashboard", "file", "tables"])
async def test_the_first_round_waits_for_a_service_that_is_starting_too(
    tmp_path: Path, lacking: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    billing = Service(tmp_path, "billing")
    if lacking == "tables":
        await sql(billing.database, "CREATE TABLE invoice (id INTEGER)")

    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        dashboard = {"url": f"http://127.0.0.1:{closed.getsockname()[1]}", "token": TOKEN}
        services = {"billing": dashboard if lacking == "dashboard" else {"database": billing.database}}
        checker = Service(tmp_path, groups=["billing"], services=services, reconcile=ALWAYS_DUE)
        scene = Scene(Service(tmp_path, groups=["billing"]), billing, checker)
        await scene.shop.send(["1"])

        async with checker.app:
            assert (await scene.round(), await scene.round(), warnings_in(caplog)) == (None, None, [])

            monkeypatch.setattr(restarts, "RESTART_SECONDS", 0.0)
            assert await scene.round() is not None
            assert "reconciliation is incomplete" in caplog.text


@pytest.mark.full
async def test_expired_rows_are_held_without_a_warning_during_a_restart(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with behind_proxy(tmp_path) as (scene, proxy):
        await scene.deliver("1")
        await scene.shop.age(2 * 86_400)
        proxy.status = 503

        shop = Service(tmp_path, groups=["billing"], services={"billing": proxy.settings})
        async with shop.running(shop.app.run_relay):
            await run_job(shop.app, "sent-row-expiry")
            assert warnings_in(caplog) == []

            monkeypatch.setattr(expiry, "RESTART_SECONDS", 0.0)
            await run_job(shop.app, "sent-row-expiry")
            assert "1 sent rows are held beyond outbox.keep" in caplog.text


@pytest.mark.full
async def test_the_audit_of_a_dashboard_is_repeated_early_and_keeps_its_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    audits = []

    async def counted_audit(app: Reliamq) -> Sequence[Finding]:
        audits.append(await audit_all(app))
        return audits[-1]

    def has_finding(view: Any) -> bool:
        return "HTTP 502" in str(view["findings"])

    monkeypatch.setattr(audit, "audit_all", counted_audit)
    monkeypatch.setattr(audit, "RETRY_SECONDS", 0.05)
    async with behind_proxy(tmp_path) as (scene, proxy), aclosing(Page(scene.checker.app, READERS)) as page:
        headers = {"authorization": f"Bearer {TOKEN}", "accept": "application/json"}
        async with client_of(page, headers=headers) as client:
            proxy.status = 502
            await poll_page(client, "/", has_finding)  # there is no earlier result
            await eventually(lambda: len(audits) > 1)

            monkeypatch.setattr(audit, "AUDIT_SECONDS", 0.05)
            monkeypatch.setattr(audit, "EARLY_AUDIT_SECONDS", ())
            proxy.status = None
            await poll_page(client, "/", lambda view: not has_finding(view))

            proxy.status = 502
            audits.clear()
            await eventually(lambda: len(audits) > 2)
            assert not has_finding((await client.get("/")).json())

            monkeypatch.setattr(audit, "RESTART_SECONDS", 0.0)
            await poll_page(client, "/", has_finding)
