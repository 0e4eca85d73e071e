"""Topics without outbox messages do not bury the others, and a publisher that is not listed is not forgotten."""

from __future__ import annotations

from dataclasses import replace

import pytest

from reliamq.deployment.registry.processes import RegisteredService
from reliamq.monitoring.summary import GroupSummary, ServiceSummary
from reliamq.ui.system.assembly import assemble
from reliamq.ui.system.diagram import build_diagram
from reliamq.ui.system.inventory import list_services
from tests.integrations.ui.system_page.test_banner import BILLING, SHOP, VERIFIED, duties, view_of

TOPICS = ["coupons", "orders"]


def billing_with(*topics: str) -> ServiceSummary:
    groups = [GroupSummary(topic, "billing", True, lag=0, oldest_seconds=0, dead_letters=0) for topic in topics]
    return replace(BILLING, topics=list(topics), groups=groups, database_loss=None)


def registered(name: str, *topics: str, consumes: str = "", is_live: bool = True) -> RegisteredService:
    return RegisteredService(name, name, topics, ((consumes, name),) if consumes else (), is_live, [])


def test_topics_without_outbox_messages_come_last_and_say_why_they_are_not_checked() -> None:
    topics = ["orders", *(f"idle-{number}" for number in range(30))]

    view = view_of(replace(SHOP, topics=topics), billing_with(*topics))

    verdicts = [(flow.verdict.level, flow.verdict.text) for flow in view.groups]
    assert verdicts == [("ok", "none missing"), *[("unknown", "no sent rows")] * 30]
    assert [arrow.level for box in build_diagram(view).boxes for arrow in box.arrows] == ["ok"]
    assert view.conclusion == (
        "No problem was found in 2 services. No outbox has kept a message of 30 topics. "
        "Direct publishes are not checked."
    )


@pytest.mark.parametrize("status", [None, replace(VERIFIED, is_stale=True), replace(VERIFIED, is_complete=False)])
def test_a_publisher_without_a_current_result_may_have_sent_to_any_topic(status) -> None:
    view = view_of(replace(SHOP, topics=TOPICS, verification=status), billing_with(*TOPICS))

    assert {flow.verdict.text for flow in view.groups} == {"not checked"}


def test_a_service_with_a_schedule_cannot_confirm_the_repair_for_an_unlisted_publisher() -> None:
    billing = replace(
        billing_with("orders", "schedule.sweep"),
        verification=replace(VERIFIED, topics=["schedule.sweep"]),
        database_loss=BILLING.database_loss,
    )

    view = assemble(list_services(billing, [], [registered("shop", "orders", consumes="orders")]))

    assert duties(view) == {"shop": "set services.shop.url to see its result here"}


@pytest.mark.parametrize("is_live", [True, False])
def test_unlisted_publishers_are_found_in_any_order_and_while_they_are_stopped(is_live: bool) -> None:
    entries = [registered("app", "carts"), registered("shop", "carts", "orders", consumes="carts", is_live=is_live)]

    services = list_services(billing_with("orders"), [], entries)

    assert {service.name for service in services} == {"app", "shop", "billing"}


def test_a_stopped_publisher_with_a_successor_is_left_out() -> None:
    entries = [registered("former", "orders", is_live=False), registered("shop", "orders")]

    assert [service.name for service in list_services(billing_with("orders"), [], entries)] == ["billing", "shop"]
