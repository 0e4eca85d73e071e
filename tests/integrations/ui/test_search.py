"""The search, the timeline of a message, and the reconciliation status."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import httpx
import pytest

from reliamq import Reliamq, Settings, Tenant, outbox
from reliamq.history.results import (
    FailedAttempt,
    GroupOutcome,
    GroupState,
    MessageHistory,
    MessageState,
    ReconciliationStatus,
)
from reliamq.settings import OutboxSettings
from reliamq.ui.timeline import TONES, timeline_of
from tests.integrations.ui.conftest import Order, Shop, operator_client, poll_page
from tests.integrations.ui.test_dashboard import HTML, park

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]
NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)


async def test_one_search_finds_a_message_by_id_key_or_correlation_id_and_shows_no_body(tmp_path: Path) -> None:
    shop = Shop(tmp_path, sensitive=True)
    order = Order(number=1, account="account-7", note="card 4111")
    async with shop.app, shop.app.transaction() as session:
        outbox.add(session, shop.orders, order, id="m1", correlation_id="checkout-9")
        outbox.add(session, shop.orders, Order(number=2), id="m2")

    async with operator_client(shop.app) as dashboard:
        for query in ("m1", "account-7", "checkout-9", " account-7 "):
            (found,) = (await dashboard.get("/search", params={"q": query})).json()["messages"]
            assert (found["id"], found["key"], found["state"]) == ("m1", "account-7", "unsent")

        paths = ("/search?q=account-7", "/message?id=m1")
        responses = [await dashboard.get(path, headers=headers) for path in paths for headers in (HTML, {})]
        by_body = await dashboard.get("/search?q=card 4111", headers=HTML)
        key_as_id = (await dashboard.get("/message?id=account-7")).json()

    assert all("m1" in response.text and "card 4111" not in response.text for response in responses)
    assert "No message was found" in by_body.text
    assert key_as_id["history"] == []


@pytest.mark.parametrize("query", ["", "x" * 1001])
async def test_an_empty_or_huge_query_is_refused(dashboard: httpx.AsyncClient, query: str) -> None:
    assert (await dashboard.get("/search", params={"q": query})).status_code == 400


@pytest.mark.full
@pytest.mark.parametrize("query", [" ", "\0", "%", "a\nb", "x" * 1000], ids=range(5))
async def test_an_unusual_query_causes_no_server_error(dashboard: httpx.AsyncClient, query: str) -> None:
    assert (await dashboard.get("/search", params={"q": query}, headers=HTML)).status_code in (200, 400)


@pytest.mark.full
async def test_the_page_of_a_tenants_message_has_its_dead_letter_and_nothing_of_other_tenants(tmp_path: Path) -> None:
    shop = Shop(tmp_path)
    tenants = [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in ("north", "south")]
    app = Reliamq(Settings(broker=shop.app.settings.broker), tenants=lambda: tenants)
    orders = app.topic("orders", Order, groups=["billing"])
    async with app:
        await park(app, orders, 1, tenant="south")
    await shop.add_dead_letters(
        [shop.dead_letter(1, message=orders.message(Order(number=1), id="row-1", tenant="north"))]
    )

    async with operator_client(app) as dashboard:
        found = (await dashboard.get("/search?q=row-1")).json()["messages"]
        north, south = [(await dashboard.get(f"/message?id=row-1&tenant={name}")).json() for name in ("north", "south")]
        by_broker_id = (await dashboard.get("/message?id=north/row-1")).json()
        unknown = [await dashboard.get(f"{path}&tenant=east") for path in ("/search?q=1", "/message?id=1")]

    assert sorted(message["tenant"] for message in found) == ["north", "south"]
    for page, tenant, state in ((north, "north", "dead"), (by_broker_id, "north", "dead"), (south, "south", "parked")):
        assert [message["tenant"] for message in page["history"]] == [tenant]
        assert [sighting["state"] for sighting in page["sightings"]] == [state]
    assert [response.status_code for response in unknown] == [404, 404]


def test_a_timeline_has_the_publishers_steps_and_then_those_of_the_groups_by_time() -> None:
    def after(seconds: float) -> datetime:
        return NOON + timedelta(seconds=seconds)

    failures = [FailedAttempt(1, after(62), "KeyError", after(64)), FailedAttempt(2, after(65), "KeyError")]
    groups = [
        GroupOutcome("mail", None, GroupState.MISSING),
        GroupOutcome("billing", None, GroupState.DEAD, after(64.9), "KeyError", failures),
        GroupOutcome("shipping", "warehouse", GroupState.HANDLED, after(60.5)),
    ]
    message = MessageHistory("m1", "orders", "Order", MessageState.SENT, created_at=NOON, groups=groups)

    steps = timeline_of(replace(message, due_at=after(60), sent_at=after(61)))

    assert [(step.label, step.elapsed_seconds) for step in steps] == [
        ("Created", None),
        ("Due", 60),
        ("Sent", 61),
        ("Handled", 60.5),
        ("Attempt 1 failed", 62),
        ("Attempt 2 failed", 65),
        ("Dead", 65),
        ("Missing", None),
    ]
    assert set(TONES) == {*MessageState, *GroupState}


@pytest.mark.parametrize(
    ("age_hours", "missing", "fields", "verdict"),
    [
        (0, 0, {}, "none of them is missing"),
        (0, 0, {"unknown": 2, "diverged": 2}, "needs review"),
        (0, 0, {"unknown": 2}, "partly unknown"),
        (0, 0, {"is_complete": False}, "partly checked"),
        (0, 0, {"topics": []}, "nothing to check"),
        (1, 0, {}, "out of date"),
        (1, 3, {}, "messages are missing"),
    ],
)
async def test_the_overview_calls_delivery_verified_only_after_a_recent_and_complete_check(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, age_hours: int, missing: int, fields: dict, verdict: str
) -> None:
    async def read_status() -> ReconciliationStatus:
        checked_at = datetime.now(UTC) - timedelta(hours=age_hours)
        return ReconciliationStatus(checked_at, NOON, missing, **{"unknown": 0, "topics": ["orders"], **fields})

    shop.app.settings = shop.app.settings.model_copy(update={"outbox": OutboxSettings(keep=timedelta(days=1))})
    monkeypatch.setattr(shop.app, "reconciliation_status", read_status)
    async with operator_client(shop.app) as dashboard:
        status = (await poll_page(dashboard, "/", lambda page: page["reconciliation"]))["reconciliation"]
        page = (await dashboard.get("/", headers=HTML)).text

    assert (status["missing"], status["verified_until"]) == (missing, NOON.isoformat())
    assert f">{verdict}</span>" in page
    assert "2026-01-01 12:00:00 UTC" in page
