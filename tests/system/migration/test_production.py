"""A move with the production profile. `make release-check` runs it with `TESTS_RATE=50`."""

from __future__ import annotations

import time

import pytest

from tests.support.load import RATE, describe_shortfall, slowest_rate
from tests.system.migration.deployment import SERVICES, Deployment
from tests.system.migration.routes import follow_routes
from tests.system.release.steps import MOVES

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800), pytest.mark.xdist_group("migration")]


@pytest.mark.parametrize(("old_name", "new_name"), [(old, new) for new, old in MOVES.items()])
def test_a_move_with_a_backlog(
    deployment: Deployment, start_broker, record_testsuite_property, old_name: str, new_name: str
) -> None:
    old = start_broker(old_name)
    new = start_broker(new_name)
    deployment.is_production = True
    deployment.start(old)

    started_at = time.time()
    with follow_routes(old, deployment.note):
        deployment.deploy("billing", new, previous=old)
        deployment.command("billing", "pause", "invoices")
        deployment.deploy("shop", new, previous=old)
        deployment.command("billing", "resume", "invoices")
        deployment.complete_migration(SERVICES, new, previous=old)
    ended_at = time.time()

    books = deployment.finish()
    order_times = [each.at for each in books.sent if each.topic in ("orders", "prepaid") and not each.delay]
    rate = slowest_rate(order_times, started_at, ended_at)
    deployment.note(f"{len(order_times)} orders, at least {rate} a second")

    record_testsuite_property("slowest_rate", rate)
    record_testsuite_property("longest_wait_seconds", books.longest_delay(started_at, ended_at))
    record_testsuite_property("orders", len(order_times))
    for name, violation in {"lost": "lost", "duplicated": "doubled", "out_of_order": "reordered"}.items():
        record_testsuite_property(name, len(books.violations().get(violation, ())))

    for service in SERVICES:
        deployment.command(service, "reconcile", "--strict", "--since", "all")
    assert deployment.complaints() == []
    assert rate >= RATE, describe_shortfall(rate, RATE)
