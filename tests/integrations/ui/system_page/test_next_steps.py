"""The next step that a banner or a problem names is one that helps."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from reliamq.monitoring.summary import GroupCounts, GroupSummary
from reliamq.ui.system.assembly import assemble
from reliamq.ui.system.inventory import list_services
from reliamq.ui.system.peers import Peer
from tests.integrations.ui.system_page.test_banner import BILLING, LOST_AT, MISSING, SHOP, view_of
from tests.integrations.ui.system_page.test_partial_knowledge import registered

UNKNOWN = replace(MISSING, missing=0, unknown=3, affected=[GroupCounts("orders", "billing", unknown=3)])
WAITING = GroupSummary("orders", "billing", True, lag=5, oldest_seconds=400, dead_letters=0, consumers=0)


@pytest.mark.parametrize(
    ("status", "advice"),
    [(MISSING, "Run the repair"), (UNKNOWN, "A repair does not send"), (None, "unless you already have")],
)
def test_the_banner_demands_a_repair_only_for_missing_messages(status, advice: str) -> None:
    (loss,) = view_of(BILLING, replace(SHOP, verification=status)).losses

    assert loss.is_open
    assert advice in loss.advice


def test_a_database_outage_comes_before_the_groups_that_it_has_stopped() -> None:
    billing = replace(BILLING, groups=[WAITING], errors=["The outbox cannot be read: refused"])

    problems = view_of(SHOP, billing).problems

    assert [(problem.level, problem.text) for problem in problems] == [
        ("critical", "The outbox cannot be read: refused."),
        ("critical", "Messages are waiting without a consumer in group billing."),
    ]
    assert problems[1].step.startswith("Check the database")


@pytest.mark.parametrize("is_recent", [True, False])
def test_saga_timeouts_that_wait_after_a_loss_are_explained(is_recent: bool) -> None:
    timeouts = replace(WAITING, topic="saga.checkout", group="saga.checkout", consumers=1)
    billing = replace(BILLING, groups=[timeouts], database_loss=datetime.now(UTC) if is_recent else LOST_AT)

    (problem,) = view_of(SHOP, billing).problems

    assert ("ten minutes" in problem.step) == is_recent


def test_a_stopped_service_differs_from_an_unreachable_dashboard() -> None:
    stopped = registered("billing", "orders", consumes="orders", is_live=False)

    (problem,) = assemble(list_services(SHOP, [Peer("billing", "", error="HTTP 502")], [stopped])).problems

    assert problem.text == "It cannot be read: HTTP 502. The broker lists no live process of it."
