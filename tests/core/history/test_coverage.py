"""What reconciliation could not check is never called verified, and a deploy without a loss leaves nothing unknown."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from reliamq import CloudEvents, GroupSpec, Tenant
from reliamq.history.reconciliation.continuous import rounds
from tests.core.history.reconciling import Refund, Service, counts_of, next_status, shop_in
from tests.integrations.cli.grouping import reliamq
from tests.support.databases import KINDS, database_url
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]


@pytest.fixture(autouse=True)
def _without_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rounds, "DELAY_SECONDS", 0.0)
    monkeypatch.setattr(rounds, "OVERHEAD_ROWS", 0)


@pytest.mark.full
async def test_unknown_messages_are_not_verified_until_their_service_is_listed(tmp_path: Path) -> None:
    unaware = Service(tmp_path, groups=["billing"])
    await unaware.send(["a"])
    sent_by = datetime.now(UTC)
    await Service(tmp_path, "billing").handle("billing").work()

    before = await next_status(shop_in(tmp_path))
    assert before.unknown == 1
    assert before.verified_until is not None
    assert before.verified_until < sent_by
    assert [entry.group for entry in before.unchecked] == ["billing"]

    after = await next_status(shop_in(tmp_path, "billing"))
    assert (after.unknown, after.unchecked, after.is_complete, after.topics) == (0, (), True, ("orders",))
    assert after.verified_until is not None
    assert after.verified_until > sent_by


@pytest.mark.full
@pytest.mark.parametrize("driver", KINDS)
async def test_a_group_is_remembered_after_a_wipe_until_it_is_retired(
    driver: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    await Service(tmp_path, "billing").handle("billing").start()
    shop = shop_in(tmp_path, database=database_url(request, driver, tmp_path)).handle("mail")
    await shop.send(["a"])
    await shop.work()
    await next_status(shop)
    shop.wipe()

    wiped = await next_status(shop)
    assert wiped.unknown == 1
    assert [entry.group for entry in wiped.unchecked] == ["billing"]
    assert "no known service runs the group" in wiped.unchecked[0].reason

    await reliamq(shop, "groups remove billing --yes")
    retired = await next_status(shop)
    assert (retired.unknown, retired.unchecked) == (0, ())


@pytest.mark.full
async def test_a_loss_is_missing_in_a_group_that_the_publisher_has_seen_on_the_broker(tmp_path: Path) -> None:
    await Service(tmp_path, "billing").handle("billing").work()
    shop = shop_in(tmp_path, "billing")
    await shop.send(["a"])
    async with shop.running(shop.app.run_relay):
        await eventually(lambda: sql(shop.database, "SELECT group_name FROM reliamq_history_group"))
    shop.wipe()

    assert counts_of(await shop.app.reconcile(), "billing") == {"missing": 1}


@pytest.mark.full
async def test_a_relay_remembers_groups_for_each_tenant_without_continuous_reconciliation(tmp_path: Path) -> None:
    await Service(tmp_path, "billing").handle("billing").start()
    url = f"sqlite:///{tmp_path}/acme.db"
    shop = Service(tmp_path, tenants=lambda: [Tenant("acme", database=url)])
    await shop.send(["a"], tenant="acme")
    async with shop.running(shop.app.run_relay):
        await eventually(lambda: sql(url, "SELECT group_name FROM reliamq_history_group"))
    shop.wipe()

    assert counts_of(await shop.app.reconcile(), "billing", "acme") == {"unknown": 1}

    await sql(url, "DELETE FROM reliamq_history_group")
    without_groups = await shop.app.reconcile()
    assert counts_of(without_groups, "", "acme") == {"unknown": 1}
    assert [entry.group for entry in without_groups.unchecked] == [None]


@pytest.mark.full
async def test_groups_are_listed_on_the_broker_of_their_topic(tmp_path: Path) -> None:
    second = f"embedded:///{tmp_path}/second.db"
    await Service(tmp_path, "billing", broker=second).handle("billing").start()
    await Service(tmp_path, "unrelated").handle("unrelated").start()
    shop = Service(tmp_path, brokers={"second": second}, topic={"broker": "second"})
    await shop.send(["a"])

    for result in (await shop.app.reconcile(), await shop.app.status()):
        assert [entry.group for entry in result.unchecked] == ["billing"]


@pytest.mark.full
async def test_consumed_and_external_topics_are_not_covered_and_raise_no_alarm(tmp_path: Path) -> None:
    other = Service(tmp_path, "other")
    other.app.topic("refunds", Refund, groups=["archive"])
    await other.start()
    shop = shop_in(tmp_path, topic={"external": CloudEvents()}).handle("mail", effects="repeatable")
    shop.app.topic("refunds", Refund)
    await shop.send(["a"])
    await shop.work()

    status = await next_status(shop)

    assert (status.topics, status.unknown, status.unchecked) == ((), 0, ())


@pytest.mark.full
async def test_a_row_that_awaits_deletion_is_not_unknown_because_its_event_has_expired_first(tmp_path: Path) -> None:
    shop = Service(tmp_path, history={"keep": "1d"}).handle("billing", effects="repeatable")
    await shop.send(["a"])
    await shop.work()
    await sql(shop.database, "DELETE FROM reliamq_history_event")

    for hours, unknown in [(23, 1), (1, 0)]:
        await shop.age(hours * 3600)
        assert (await shop.app.reconcile(since=timedelta(days=2))).unknown == unknown


@pytest.mark.full
async def test_the_status_of_an_older_version_is_incomplete(tmp_path: Path) -> None:
    shop = shop_in(tmp_path)
    await shop.start()
    state = json.dumps({"verified_until": 1e9, "missing": 0, "unknown": 2})
    await sql(shop.database, f"INSERT INTO reliamq_history_progress VALUES ('reconciliation/status', '{state}', 1e9)")

    status = await shop.app.reconciliation_status()

    assert status is not None
    assert (status.verified_until, status.unknown, status.is_complete) == (None, 2, False)


# --- deploys -----------------------------------------------------------------------------------------------------


@pytest.mark.full
@pytest.mark.parametrize("effects", ["transaction", "repeatable"])
async def test_adding_and_removing_a_handler_raises_no_alert(effects: str, tmp_path: Path) -> None:
    old = Service(tmp_path, "billing", profile="production").handle("billing")
    new = Service(tmp_path, "billing", profile="production").handle("billing").handle("billing", Refund, effects)
    shop = shop_in(tmp_path, "billing")
    await old.start()

    for message_id, deployed in [("skipped", old), ("backlog", new), ("handled", new), ("skipped-again", old)]:
        await shop.send([message_id], Refund())
        await deployed.work()
        status = await next_status(shop)
        assert (status.missing, status.unknown) == (0, 0), message_id

    assert await shop.counts() == {"handled": 2, "unknown": 2}  # it may have been a rollback


@pytest.mark.full
async def test_a_restore_from_before_a_deploy_is_not_mistaken_for_the_deploy(tmp_path: Path) -> None:
    old = Service(tmp_path, "billing").handle("billing")
    new = Service(tmp_path, "billing").handle("billing").handle("billing", Refund)
    shop = shop_in(tmp_path, "billing")
    await old.start()
    for message_id, deployed in [("skipped", old), ("backlog", new), ("handled", new)]:
        await shop.send([message_id], Refund())
        await deployed.work()
        await next_status(shop)

    tables = ("reliamq_processed", "reliamq_history_group")
    await sql(new.database, *(f"DELETE FROM {table} WHERE message_type = 'Refund'" for table in tables))
    assert await shop.counts() == {"unknown": 3}

    await new.work()
    await next_status(shop)
    assert await shop.counts() == {"skipped": 1, "unknown": 2}


@pytest.mark.full
@pytest.mark.parametrize(("start", "state"), [("latest", "skipped"), ("earliest", "unknown")])
async def test_a_new_group_skips_only_the_messages_that_it_could_not_get(
    start: Any, state: str, tmp_path: Path
) -> None:
    await Service(tmp_path, "billing").start()
    shop = shop_in(tmp_path, "billing").handle("mail")
    await shop.send(["old"])
    await shop.work()
    await next_status(shop)

    groups = [GroupSpec("billing", start=start)]
    await Service(tmp_path, "billing", groups=groups).handle("billing").start()
    shop = shop_in(tmp_path, "billing", groups=groups).handle("mail")
    await shop.send(["new"])
    shop.lose("old", "new")
    await next_status(shop)

    assert await shop.counts() == {state: 1, "missing": 1}
