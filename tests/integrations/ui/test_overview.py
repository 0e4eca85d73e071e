"""The overview states the situation and the next step, and gives no all-clear for what it has not checked."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta

import anyio
import pytest

from reliamq import Reliamq
from reliamq.history.results import AffectedGroup, ReconciliationStatus
from reliamq.settings import OutboxSettings
from reliamq.spi import BrokerUnavailable, Finding, Severity
from tests.integrations.ui.conftest import Shop, operator_client, poll_page
from tests.support.broker_app import running_worker
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
HTML = {"accept": "text/html"}
ALL_CLEAR = "No incident was found"


@pytest.fixture
async def _worker(shop: Shop) -> AsyncIterator[None]:
    async def has_joined() -> bool:
        return all(group.members for group in (await shop.app.status()).groups)

    async with shop.app, running_worker(shop.app):
        await eventually(has_joined)
        yield


async def read_overview(app: Reliamq) -> str:
    """Return the HTML after the audit has ended, without the parts that need a click."""
    async with operator_client(app) as dashboard:
        await poll_page(dashboard, "/", lambda page: page["findings"] is not None or page["troubles"])
        page = (await dashboard.get("/", headers=HTML)).text
    return re.sub(r"</summary>.*?</details>", "", page, flags=re.DOTALL)


async def test_the_worst_problem_comes_first_and_counts_link_to_their_lists(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_status() -> ReconciliationStatus:
        affected = [AffectedGroup("orders", "books", "<ledger>", missing=471, unknown=5, diverged=2)]
        return ReconciliationStatus(datetime.now(UTC), None, 471, 5, topics=["orders"], diverged=2, affected=affected)

    shop.app.settings = shop.app.settings.model_copy(update={"outbox": OutboxSettings(keep=timedelta(days=1))})
    monkeypatch.setattr(shop.app, "reconciliation_status", read_status)
    await shop.add_dead_letters([shop.dead_letter(1)])

    page = await read_overview(shop.app)

    assert page.index("471 sent messages are missing") < page.index("are diverged") < page.index("more problems")
    assert "<code>books</code> in service <bdi>&lt;ledger&gt;</bdi>" in page
    for state, count in {"missing": 471, "unknown": 3, "diverged": 2}.items():
        assert f'href="reconciliation?state={state}">{count}<' in page
        assert f'href="reconciliation?state={state}&amp;topic=orders&amp;group=books">{count} {state}<' in page
    assert ALL_CLEAR not in page


@pytest.mark.usefixtures("_worker")
async def test_the_all_clear_names_the_risks_and_what_was_not_checked(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def audit(app: Reliamq) -> list[Finding]:
        severities = (Severity.RISKS, Severity.UNSEEN)
        return [Finding(severity, "server a", "fsync", "off", "on", "The reason.", "") for severity in severities]

    monkeypatch.setattr("reliamq.ui.audit.audit_all", audit)

    page = await read_overview(shop.app)

    for text in (ALL_CLEAR, "does not check for lost messages", "Review 1 risk", "what the audit could not check"):
        assert text in page
    assert "server a: fsync is off, but should be on." in page
    assert "The reason." not in page


@pytest.mark.usefixtures("_worker")
async def test_there_is_no_all_clear_while_the_audit_runs(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    may_finish = anyio.Event()

    async def audit(app: Reliamq) -> list[Finding]:
        await may_finish.wait()
        return []

    monkeypatch.setattr("reliamq.ui.audit.audit_all", audit)
    async with operator_client(shop.app) as dashboard:
        page = (await dashboard.get("/", headers=HTML)).text
        may_finish.set()

    assert "The checks have not finished yet." in page
    assert ALL_CLEAR not in page


@pytest.mark.usefixtures("_worker")
async def test_an_error_is_shown_once_instead_of_the_all_clear(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    async def audit(app: Reliamq) -> list[Finding]:
        raise BrokerUnavailable("the broker", "connection refused")

    monkeypatch.setattr("reliamq.ui.audit.audit_all", audit)

    page = await read_overview(shop.app)

    assert page.count("The audit cannot be read") == 1
    assert ALL_CLEAR not in page
