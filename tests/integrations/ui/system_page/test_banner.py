"""The banner of a loss stays until every publisher has confirmed the repair, and a restart does not bring it back."""

from __future__ import annotations

from contextlib import aclosing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from reliamq import Tenant
from reliamq.monitoring.summary import GroupCounts, GroupSummary, ServiceSummary, VerificationSummary
from reliamq.ui import Page
from reliamq.ui.system.assembly import assemble
from reliamq.ui.system.inventory import list_services
from reliamq.ui.system.peers import Peer
from reliamq.ui.system.results import SystemView
from tests.core.history.reconciling import Service
from tests.core.history.test_noticed_losses import record_loss
from tests.integrations.ui.conftest import client_of, poll_page
from tests.support.tenants import sql

LOST_AT = datetime.now(UTC) - timedelta(hours=1)
BEFORE = LOST_AT - timedelta(minutes=1)
AFTER = LOST_AT + timedelta(minutes=1)

VERIFIED = VerificationSummary(AFTER, AFTER, is_complete=True, is_stale=False, topics=["orders"])
OUTDATED = replace(VERIFIED, checked_at=BEFORE, verified_until=BEFORE)
MISSING = replace(VERIFIED, verified_until=BEFORE, missing=3, affected=[GroupCounts("orders", "billing", 3)])

SHOP = ServiceSummary("shop", "1", ["orders"], [], verification=VERIFIED, peers=[("billing", "")])
BILLING = ServiceSummary("billing", "2", ["orders"], [GroupSummary("orders", "billing", True)], database_loss=LOST_AT)


def view_of(own: ServiceSummary, other: ServiceSummary, error: str = "") -> SystemView:
    return assemble(list_services(own, [Peer(other.name, "", other, error)], []))


def duties(view: SystemView) -> dict[str, str]:
    (loss,) = view.losses
    assert loss.is_open == bool(loss.duties)
    return {duty.publisher: duty.verdict.text for duty in loss.duties}


def test_a_publisher_that_has_confirmed_the_repair_may_restart() -> None:
    assert duties(view_of(BILLING, SHOP, "HTTP 502")) == {}


@pytest.mark.parametrize("status", [OUTDATED, MISSING, None])
def test_a_publisher_that_stops_before_the_repair_is_still_named(status: VerificationSummary | None) -> None:
    assert duties(view_of(BILLING, replace(SHOP, verification=status), "HTTP 502")) == {"shop": "cannot be read"}


def test_a_loss_stays_while_its_service_is_stopped_for_the_recovery() -> None:
    view = view_of(replace(SHOP, verification=OUTDATED), BILLING, "HTTP 502")

    assert duties(view) == {"shop": "not verified since"}
    assert view.groups[0].verdict.text == "not checked"


def test_a_group_that_its_publisher_cannot_find_is_not_verified() -> None:
    shop = replace(SHOP, peers=[], verification=replace(VERIFIED, unchecked=[("orders", None)]))

    assert view_of(replace(BILLING, database_loss=None), shop).groups[0].verdict.text == "not checked"
    assert duties(view_of(BILLING, shop)) == {"shop": "its setting services lacks a consumer"}


def test_a_publisher_may_list_a_consumer_under_another_name() -> None:
    peers = [Peer("shop", "", replace(SHOP, peers=[("invoices", "")]), ""), Peer("invoices", "", BILLING, "")]

    assert duties(assemble(list_services(BILLING, peers, []))) == {}


def test_the_loss_of_a_broker_concerns_groups_that_it_no_longer_lists() -> None:
    shop = replace(SHOP, broker_loss=LOST_AT, verification=MISSING)

    assert duties(view_of(shop, replace(BILLING, database_loss=None))) == {"shop": "3 missing"}
    assert duties(assemble(list_services(shop, [], []))) == {"shop": "3 missing"}
    assert duties(assemble(list_services(replace(shop, verification=OUTDATED), [], []))) != {}
    assert duties(assemble(list_services(replace(shop, verification=VERIFIED), [], []))) == {}


def test_a_service_whose_result_cannot_be_read_may_have_sent_to_itself() -> None:
    groups = [*BILLING.groups, GroupSummary("reminders", "billing", True)]
    billing = replace(BILLING, topics=["orders", "reminders"], groups=groups, is_reconciling=True)

    assert duties(view_of(billing, SHOP)) == {"billing": "not verified since"}


@pytest.mark.anyio
async def test_an_unreadable_tenant_does_not_hide_the_loss_of_another(tmp_path: Path) -> None:
    urls = {name: f"sqlite:///{tmp_path}/{name}.db" for name in ("north", "south")}
    service = Service(tmp_path, tenants=lambda: [Tenant(name, database=url) for name, url in urls.items()])
    async with service.handle("billing").app:
        await record_loss(urls["south"])
    await sql(urls["north"], "ALTER TABLE reliamq_lock RENAME COLUMN token TO broken")

    async with aclosing(Page(service.app)) as page, client_of(page) as client:
        await poll_page(client, "/", lambda view: "data losses cannot be read" in str(view["troubles"]))
        view = (await client.get("/")).json()

    assert [loss["is_open"] for loss in view["losses"]] == [True]
