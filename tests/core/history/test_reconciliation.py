"""`app.reconcile` finds exactly the lost messages, raises no false alarm, and explains unknown states."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from sqlalchemy import Engine, event

from reliamq import Batch, CloudEvents, ConfigurationError, GroupSpec, Reliamq, Settings, Tenant, outbox
from reliamq.app import Internals
from reliamq.brokers.backlog import BacklogReader
from reliamq.history.results import GroupState
from reliamq.history.tracking import sent_rows
from reliamq.history.tracking.tracker import SentMessage, open_tracker
from reliamq.testing import run
from tests.core.history.reconciling import Order, Refund, Service, counts_of, reasons_of, totals_of
from tests.support.databases import MYSQL, database_url
from tests.support.tenants import sql
from tests.support.tiers import full, soak

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]
HOUR = 3600.0


@pytest.fixture
def shop(tmp_path: Path) -> Service:
    return Service(tmp_path).handle("billing")


@pytest.fixture
async def billing(tmp_path: Path) -> Service:
    """Another service, which has started once."""
    service = Service(tmp_path, "billing").handle("billing")
    await service.start()
    return service


def publisher_for(other: Service, **options: Any) -> Service:
    return Service(other.broker_file.parent, services={"accounts": {"database": other.database}}, **options)


# --- losses ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("driver", ["psycopg", *full("sqlite"), MYSQL, *soak("asyncpg")])
async def test_every_state_is_counted_and_the_missing_messages_are_repaired(
    driver: str, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sent_rows, "PAGE", 2)  # the rows of a batch have the same time, and span pages
    shop = Service(tmp_path, database=database_url(request, driver, tmp_path))
    shop.handle("billing", batch=Batch(size=3)).handle("mail", Refund, "lease")
    shop.rejected = {"dead", "dropped"}

    async with shop.app:
        await shop.send(["a", "lost-2", "b", "dead", "dropped", "lost-1", "A"])
        await shop.send(["refund", "lost-refund"], Refund())
        shop.lose("lost-1", "lost-2", "lost-refund")
        await shop.work()
        await shop.send(["waiting"])
        async with shop.app.dead_letters() as dead_letters:
            await dead_letters.drop(await dead_letters.show("dropped"))

        result = await shop.app.reconcile(repair=True)
        shop.effects.clear()
        await shop.work()

    assert counts_of(result) == {"handled": 3, "skipped": 2, "dead": 1, "dropped": 1, "pending": 1, "missing": 2}
    assert counts_of(result, "mail") == {"handled": 1, "skipped": 8, "missing": 1}
    assert totals_of(result).missing_ids == ("lost-2", "lost-1")
    assert (result.repaired, result.is_complete) == (3, True)
    (note,) = [note for note in result.notes if "an effect may repeat" in note]
    assert "an effect may repeat: group 'mail'" in note
    assert sorted(message_id for _, message_id in shop.effects) == ["lost-1", "lost-2", "lost-refund", "waiting"]
    assert await shop.counts() == {"handled": 6, "skipped": 2, "dead": 1, "dropped": 1}


@pytest.mark.full
async def test_a_loss_in_the_middle_of_a_paused_groups_backlog_is_found(shop: Service) -> None:
    await shop.send(["a", "b", "c"])
    await shop.app.pause("billing", by="test")
    assert await shop.counts() == {"pending": 3}

    shop.lose("b")
    assert totals_of(await shop.app.reconcile()).missing_ids == ("b",)


@pytest.mark.full
async def test_the_range_selects_by_the_time_of_sending(shop: Service) -> None:
    await shop.send(["old"])
    await shop.age(2 * HOUR)
    await shop.send(["new"])
    shop.lose("old", "new")
    an_hour_ago = datetime.now(UTC) - timedelta(hours=1)

    assert totals_of(await shop.app.reconcile(since=an_hour_ago)).missing_ids == ("new",)
    assert totals_of(await shop.app.reconcile(until=timedelta(hours=1))).missing_ids == ("old",)
    assert "raise outbox.keep" in (await shop.app.reconcile(since=timedelta(days=2))).notes[0]


@pytest.mark.full
async def test_a_replayed_dead_letter_is_pending_and_missing_if_the_broker_loses_it(shop: Service) -> None:
    shop.rejected = {"a"}
    await shop.send(["a"])
    await shop.work()

    async with shop.app, shop.app.dead_letters() as dead_letters:
        await dead_letters.replay(await dead_letters.list())
    assert await shop.counts() == {"pending": 1}

    shop.wipe()
    assert await shop.counts() == {"missing": 1}


@pytest.mark.full
async def test_messages_handled_after_the_backup_are_missing_from_a_restored_database(billing: Service) -> None:
    shop = publisher_for(billing)
    await shop.send(["before"])
    await billing.work()
    with closing(sqlite3.connect(":memory:")) as backup:
        with closing(sqlite3.connect(billing.database.removeprefix("sqlite:///"))) as database:
            database.backup(backup)
        await shop.send(["after"])
        await billing.work()
        with closing(sqlite3.connect(billing.database.removeprefix("sqlite:///"))) as database:
            backup.backup(database)

    totals = totals_of(await shop.app.reconcile(repair=True))  # the broker still has the id, and deduplicates
    billing.effects.clear()
    await billing.work()

    assert (totals.service, totals.handled, totals.missing_ids) == ("accounts", 1, ("after",))
    assert billing.effects == [("billing", "after")]
    assert await shop.counts() == {"handled": 2}


@pytest.mark.full
async def test_each_tenant_is_checked_and_repaired_with_its_own_ids(tmp_path: Path) -> None:
    def service(name: str, **settings: Any) -> Service:
        tenants = [Tenant(tenant, database=f"sqlite:///{tmp_path}/{name}-{tenant}.db") for tenant in ("acme", "bolt")]
        return Service(tmp_path, name, tenants=lambda: tenants, **settings)

    billing = service("billing").handle("billing")
    shop = service("shop", services={"accounts": {"database": f"sqlite:///{tmp_path}/billing-{{tenant}}.db"}})
    shop.handle("mail", effects="lease")
    await billing.start()
    await shop.send(["a", "b"], tenant="acme")
    await shop.send(["a", "b"], tenant="bolt")
    shop.lose("bolt/a")
    await shop.work()

    assert [totals.tenant for totals in (await shop.app.reconcile(tenant="acme")).groups] == ["acme", "acme"]
    result = await shop.app.reconcile(repair=True)
    await billing.work()

    assert counts_of(result, "billing", "acme") == {"pending": 2}
    assert totals_of(result, "billing", "bolt").missing_ids == ("a",)
    assert counts_of(result, "mail", "bolt") == {"handled": 1, "unknown": 1}
    assert sorted(message_id for _, message_id in billing.effects) == ["acme/a", "acme/b", "bolt/a", "bolt/b"]
    assert counts_of(await shop.app.reconcile(), "billing", "bolt") == {"handled": 2}

    (tmp_path / "shop-acme.db").write_text("no database" * 100)
    partial = await shop.app.reconcile()
    assert {totals.tenant for totals in partial.groups} == {"bolt"}
    assert not partial.is_complete
    assert "tenant 'acme'" in partial.notes[0]


@pytest.mark.full
async def test_no_query_scans_or_sorts_a_table_of_messages(
    shop: Service, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sent_rows, "PAGE", 1)
    await shop.send(["a", "lost"])
    shop.lose("lost")
    queries = []

    def record(_connection: object, _cursor: object, query: str, parameters: Any, *_: object) -> None:
        if query.startswith("SELECT") and "WHERE" in query and "history_progress" not in query:
            queries.append((query, parameters))

    event.listen(Engine, "before_cursor_execute", record)
    try:
        await shop.app.reconcile()
    finally:
        event.remove(Engine, "before_cursor_execute", record)

    with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
        plans = [database.execute(f"EXPLAIN QUERY PLAN {query}", parameters) for query, parameters in queries]
        steps = {step for plan in plans for *_, step in plan}

    assert all(step.startswith("SEARCH") for step in steps), steps
    assert {step.split()[1] for step in steps} == {
        f"reliamq_{table}" for table in ("outbox_sent", "processed", "lease", "history_event")
    }


# --- repairs -----------------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_a_repair_after_a_wipe_keeps_the_order_of_each_key_and_a_second_sends_nothing(tmp_path: Path) -> None:
    shop = Service(tmp_path).handle("billing", concurrency=4).handle("mail", effects="repeatable")
    ids = {account: [f"{account}-{number}" for number in range(12, 0, -1)] for account in ("ada", "eve")}
    for account, account_ids in ids.items():
        await shop.send(account_ids, Order(account=account))
    await sql(shop.database, "UPDATE reliamq_outbox_sent SET sent_at = sent_at - position / 1e6")
    shop.wipe()

    first = await shop.app.reconcile(repair=True)
    second = await shop.app.reconcile(repair=True)
    await shop.work()

    assert (first.missing, first.repaired) == (24, 24)
    assert (counts_of(second), second.repaired) == ({"pending": 24}, 0)
    assert {group for group, _ in shop.effects} == {"billing"}
    for account, account_ids in ids.items():
        assert [message_id for _, message_id in shop.effects if message_id.startswith(account)] == account_ids


@pytest.mark.full
async def test_a_group_that_the_broker_rejects_does_not_stop_the_repair_of_others(billing: Service) -> None:
    shop = publisher_for(billing).handle("mail")
    await shop.send(["a", "b"])
    shop.wipe()
    await shop.start()
    await shop.app.backend.delete_group("orders", "billing")

    result = await shop.app.reconcile(repair=True)

    assert [(totals.missing, totals.repaired) for totals in result.groups] == [(2, 0), (2, 2)]
    assert "group 'billing': the repair has stopped" in result.notes[-2]
    assert "the repair is incomplete" in result.notes[-1]


@pytest.mark.soak
async def test_each_topic_is_checked_and_repaired_on_its_own_broker(tmp_path: Path) -> None:
    shop = Service(tmp_path, brokers={"second": f"embedded:///{tmp_path}/second.db"}, topic={"broker": "second"})
    shop.broker_file = tmp_path / "second.db"
    shop.app.topic("audit", Order, groups=["archive"])
    shop.handle("billing").rejected = {"dead"}
    await shop.send(["a", "dead", "lost"])
    shop.lose("lost")
    await shop.work()

    result = await shop.app.reconcile(repair=True)
    await shop.work()

    assert counts_of(result) == {"handled": 1, "dead": 1, "missing": 1}
    assert shop.effects == [("billing", "a"), ("billing", "lost")]
    assert "sent nothing in the range to: audit. Messages from topic.publish" in result.notes[0]


# --- no false alarms ---------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_long_retries_are_pending_and_delayed_messages_are_not_counted(shop: Service) -> None:
    shop.postponed = {"retry"}
    async with shop.app, shop.app.transaction() as session:
        outbox.add(session, shop.orders, Order(), id="delayed", delay=timedelta(hours=1))
    await shop.send(["retry", "a"])
    await shop.work(retrying=1)
    await shop.age(HOUR)

    assert await shop.counts() == {"handled": 1, "pending": 1}


@pytest.mark.full
async def test_a_message_that_moves_during_the_check_is_not_missing(
    shop: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.rejected = {"replayed"}
    await shop.send(["replayed"])
    await shop.work()
    await shop.send(["handled"])
    read = BacklogReader.read

    async def read_while_messages_move(reader: BacklogReader, groups: Any) -> Any:
        monkeypatch.undo()
        await shop.work()  # after the first read of the inbox
        backlogs = await read(reader, groups)

        async with shop.app, shop.app.dead_letters() as dead_letters:  # before the read of the dead letters
            await dead_letters.replay(await dead_letters.list())
        await sql(shop.database, "DELETE FROM reliamq_history_event")  # an older version records no replay
        return backlogs

    monkeypatch.setattr(BacklogReader, "read", read_while_messages_move)

    assert await shop.counts() == {"handled": 1, "pending": 1}


@pytest.mark.full
async def test_a_group_that_is_added_later_misses_nothing(shop: Service, tmp_path: Path) -> None:
    await shop.send(["old", "expired"])
    await shop.work()
    shop.lose("expired")
    await shop.age(HOUR)

    later = Service(tmp_path, groups=[GroupSpec("mail", start="latest")])
    later.handle("billing").handle("mail").handle("search")
    assert await later.counts("mail") == {"unknown": 2}  # it is not deployed yet

    await later.send(["new"])
    await later.work()
    result = await later.app.reconcile()

    assert counts_of(result, "mail") == {"handled": 1, "skipped": 2}
    assert counts_of(result, "search") == {"handled": 2, "unknown": 1}


@pytest.mark.full
async def test_a_deploy_that_adds_or_removes_a_handler_leaves_earlier_messages_unknown(
    shop: Service, tmp_path: Path
) -> None:
    await shop.send(["skipped-refund"], Refund())
    await shop.work()
    await shop.send(["skipped-order"])

    deployed = Service(tmp_path).handle("billing", Refund)
    await deployed.work()
    await deployed.age(HOUR)
    await deployed.send(["order"])
    await deployed.send(["lost-refund"], Refund())
    deployed.lose("lost-refund")
    await deployed.work()
    result = await deployed.app.reconcile()

    assert counts_of(result) == {"skipped": 1, "missing": 1, "unknown": 2}
    assert "has removed the handler" in reasons_of(result)
    assert "added or changed" in reasons_of(result)


@pytest.mark.soak
async def test_services_that_share_a_group_are_one_group(billing: Service) -> None:
    shop = publisher_for(billing).handle("billing")
    await shop.send(["here"])
    await shop.work()
    await shop.send(["there"])
    await billing.work()

    assert await shop.counts() == {"handled": 2}


@pytest.mark.soak
async def test_a_group_that_has_moved_to_an_unlisted_service_is_unknown(billing: Service, tmp_path: Path) -> None:
    await billing.age(HOUR)
    await Service(tmp_path, "billing").handle("mail").start()
    shop = publisher_for(billing)
    await shop.send(["a"])
    await Service(tmp_path, "successor").handle("billing").work()

    result = await shop.app.reconcile()

    assert counts_of(result) == {"unknown": 1}
    assert "no worker of the group has reported" in reasons_of(result)


@pytest.mark.soak
async def test_a_retired_group_is_unknown(billing: Service) -> None:
    await billing.age(HOUR)
    billing.wipe()
    shop = publisher_for(billing).handle("mail")
    await shop.send(["a"])

    assert "if it is retired" in reasons_of(await shop.app.reconcile())


# --- unknown -----------------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_a_group_of_an_unlisted_or_unreachable_service_is_unknown(billing: Service, tmp_path: Path) -> None:
    shop = Service(tmp_path, groups=["billing"])
    await shop.send(["a"])
    await billing.work()
    (tmp_path / "broken.db").write_text("no database" * 100)
    misconfigured = Service(
        tmp_path, groups=["billing"], services={"b": {"database": f"sqlite:///{tmp_path}/broken.db"}}
    )

    unlisted = await shop.app.reconcile()
    unreachable = await misconfigured.app.reconcile(repair=True)

    assert counts_of(unlisted) == counts_of(unreachable) == {"unknown": 1}
    assert "the setting 'services'" in reasons_of(unlisted)
    assert "services.b.database" in reasons_of(unreachable)
    assert (unlisted.is_complete, unreachable.is_complete) == (True, False)


@pytest.mark.full
@pytest.mark.parametrize(
    ("url", "cause"),
    [
        ("sqlite:///{folder}/typo.db", "there is no such file"),
        ("sqlite:///file:{folder}/typo.db?uri=true", "there is no such file"),
        ("sqlite:///{folder}/typo/billing.db", "there is no folder"),
        ("typo://reader:secret@host/billing", "unknown database type"),
    ],
)
async def test_a_service_url_that_cannot_be_opened_is_named_and_creates_no_file(
    url: str, cause: str, tmp_path: Path
) -> None:
    services = {"accounts": {"database": url.format(folder=tmp_path)}}
    shop = Service(tmp_path, groups=["billing"], services=services).handle("mail")
    await shop.send(["a"])
    await shop.work()
    await Service(tmp_path, "billing").handle("billing").work()

    result = await shop.app.reconcile()
    history = await shop.app.history("a")

    assert (counts_of(result), counts_of(result, "mail"), result.is_complete) == ({"unknown": 1}, {"handled": 1}, False)
    assert cause in reasons_of(result)
    assert [group.state for group in history.messages[0].groups] == ["unknown", "handled"]
    assert "secret" not in repr((result, history))
    assert list(tmp_path.glob("typo*")) == []


@pytest.mark.full
async def test_a_group_that_is_shared_with_an_unreadable_service_is_not_repaired(billing: Service) -> None:
    shop = publisher_for(billing).handle("billing")
    await shop.send(["a"])
    await billing.work()
    await sql(billing.database, "ALTER TABLE reliamq_history_group RENAME COLUMN evidence TO broken")

    result = await shop.app.reconcile(repair=True)

    assert (counts_of(result), result.repaired) == ({"unknown": 1}, 0)
    assert "services.accounts.database" in reasons_of(result)


@pytest.mark.full
async def test_the_tenants_are_not_listed_again_for_each_tenant(tmp_path: Path) -> None:
    tenants = [Tenant(f"t{number}", database=f"sqlite:///{tmp_path}/t{number}.db") for number in range(6)]
    list_tenants = Mock(return_value=tenants)
    shop = Service(tmp_path, tenants=list_tenants)
    await shop.app.create_tables()

    for operation in (shop.app.reconcile, lambda: shop.app.history("a")):
        list_tenants.reset_mock()
        await operation()
        assert list_tenants.call_count < len(tenants)


@pytest.mark.full
async def test_nothing_is_missing_if_the_broker_cannot_be_read(shop: Service) -> None:
    await shop.send(["a"])
    shop.wipe()
    shop.broker_file.write_text("no database" * 100)

    result = await shop.app.reconcile(repair=True)

    assert counts_of(result) == {"unknown": 1}
    assert not result.is_complete
    assert "topic 'orders'" in result.notes[0]


@pytest.mark.full
@pytest.mark.parametrize(("keep", "expected"), [("0s", {"unknown": 2}), ("1h", {"handled": 1, "unknown": 1})])
async def test_a_repeatable_handler_never_proves_a_loss(keep: str, expected: dict[str, int], tmp_path: Path) -> None:
    shop = Service(tmp_path, history={"keep": keep}).handle("billing", effects="repeatable")
    await shop.send(["a", "lost"])
    shop.lose("lost")
    await shop.work()

    result = await shop.app.reconcile()

    assert counts_of(result) == expected
    assert "history.keep" in reasons_of(result)


@pytest.mark.soak
async def test_a_message_on_an_external_topic_is_never_repaired(tmp_path: Path) -> None:
    shop = Service(tmp_path, topic={"external": CloudEvents()}).handle("billing")
    await shop.send(["a", "lost"])
    shop.lose("lost")
    await shop.work()

    result = await shop.app.reconcile(repair=True)

    assert (counts_of(result), result.repaired) == ({"handled": 1, "unknown": 1}, 0)
    assert "external" in reasons_of(result)


@pytest.mark.soak
async def test_a_message_that_an_upcast_may_have_retyped_is_unknown(shop: Service) -> None:
    shop.orders.upcast(Order)(lambda body: (Refund, body))
    await shop.send(["a"])
    await shop.work()

    assert "upcast" in reasons_of(await shop.app.reconcile())


@pytest.mark.full
async def test_an_expired_inbox_row_is_unknown_even_if_a_replay_has_renewed_the_sent_row(shop: Service) -> None:
    await shop.send(["a"])
    await shop.work()
    await sql(shop.database, "DELETE FROM reliamq_processed")
    await shop.age(timedelta(days=15).total_seconds())
    assert "worker.processed_window" in reasons_of(await shop.app.reconcile(since=timedelta(days=20)))

    created = (datetime.now(UTC) - timedelta(days=15)).isoformat()
    renewed = f"UPDATE reliamq_outbox_sent SET time = '{created}', sent_at = sent_at + 14.5 * 86400"
    await sql(shop.database, renewed, "UPDATE reliamq_outbox_replay SET number = 1")
    assert "worker.processed_window" in reasons_of(await shop.app.reconcile())


@pytest.mark.soak
async def test_a_service_is_unknown_before_its_upgrade_and_for_older_messages_after_it(billing: Service) -> None:
    shop = publisher_for(billing, groups=["billing"])
    await shop.send(["a", "lost"])
    shop.lose("lost")
    await billing.work()
    await sql(billing.database, "DROP TABLE reliamq_history_group", "DROP TABLE reliamq_history_event")

    before = await shop.app.reconcile()
    await billing.start()
    after = await shop.app.reconcile()

    assert counts_of(before) == counts_of(after) == {"handled": 1, "unknown": 1}
    assert "has no table reliamq_history_event, reliamq_history_group" in before.notes[0]
    assert "older than the records" in reasons_of(after)


@pytest.mark.full
async def test_a_restore_that_has_lost_a_handlers_row_does_not_make_its_messages_skipped(billing: Service) -> None:
    await billing.age(HOUR)
    shop = publisher_for(billing)
    await shop.send(["refund"], Refund())
    shop.lose("refund")

    assert await shop.counts() == {"unknown": 1}


@pytest.mark.soak
async def test_the_clock_of_another_database_does_not_matter(billing: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    shop = publisher_for(billing)
    await shop.send(["lost"])
    shop.lose("lost")
    await billing.age(-HOUR)
    connect = sqlite3.connect

    def connect_with_fast_clock(path: Any, *arguments: Any, **options: Any) -> Any:
        connection = connect(path, *arguments, **options)
        if str(path).endswith("billing.db"):
            connection.create_function(
                "julianday", 1, lambda _: 2440587.5 + (datetime.now(UTC).timestamp() + HOUR) / 86400
            )
        return connection

    assert await shop.counts() == {"unknown": 1}  # the group seems to be newer than the message
    monkeypatch.setattr(sqlite3, "connect", connect_with_fast_clock)
    assert await shop.counts() == {"missing": 1}


# --- arguments ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ({"since": 60}, "since must be a timedelta"),
        ({"since": datetime.fromisoformat("2026-01-01")}, "since must be a datetime with a time zone"),
        ({"since": timedelta(hours=1), "until": timedelta(hours=2)}, "'until' is earlier than 'since'"),
        ({"tenant": "acme"}, "the application has no tenants"),
        ({}, "no table reliamq_outbox_sent"),
    ],
)
async def test_invalid_arguments_are_refused(arguments: dict[str, Any], problem: str, shop: Service) -> None:
    with pytest.raises(ConfigurationError, match=problem):
        await shop.app.reconcile(**arguments)


async def test_reconciling_without_retained_rows_names_the_setting() -> None:
    with pytest.raises(ConfigurationError, match=r"set outbox\.keep"):
        await Reliamq(Settings(broker="memory://")).reconcile()


@pytest.mark.full
async def test_an_application_can_be_reconciled_in_the_test_harness(shop: Service) -> None:
    shop.rejected = {"dead"}

    async with run(shop.app) as stage:
        async with shop.app.transaction() as session:
            for message_id in ("a", "dead"):
                outbox.add(session, shop.orders, Order(), id=message_id)
        await stage.settled()

        assert await shop.counts() == {"handled": 1, "dead": 1}


# --- single messages ---------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_a_lookup_gets_the_details_of_each_state(tmp_path: Path) -> None:
    shop = Service(tmp_path, history={"keep": "1h"}).handle("billing")
    shop.rejected = {"dead"}
    shop.postponed = {"retry"}
    began = datetime.now(UTC) - timedelta(seconds=1)
    await shop.send(["a", "dead", "lost", "retry"])
    shop.lose("lost")
    await shop.work(retrying=1)

    sent_at = (await sql(shop.database, "SELECT max(sent_at) FROM reliamq_outbox_sent"))[0]
    messages = [SentMessage("orders", name, "Order", None, sent_at) for name in ("a", "dead", "lost", "retry")]
    messages += [
        SentMessage("orders", "direct", "Order", None, None),
        SentMessage("orders", "lost", "Order", None, sent_at, only_group="mail"),
    ]
    async with open_tracker(Internals(shop.app).history.snapshot()) as tracker:
        outcomes = [outcome for (outcome,) in await tracker.outcomes(messages)]

    handled, dead, _, retrying, direct, _ = outcomes
    assert [outcome.state for outcome in outcomes] == ["handled", "dead", "missing", "retrying", "unknown", "skipped"]
    assert handled.at is not None
    assert began < handled.at <= datetime.now(UTC)
    assert "declined" in dead.detail
    assert [(failure.number, failure.retry_at is not None) for failure in retrying.failures] == [(1, True)]
    assert "outbox.add" in direct.detail


@pytest.mark.full
async def test_the_broker_is_not_asked_about_handled_and_skipped_messages(shop: Service) -> None:
    await shop.send(["a"])
    await shop.send(["refund"], Refund())
    await shop.work()
    shop.wipe()
    shop.broker_file.write_text("no database" * 100)

    result = await shop.app.reconcile()

    assert counts_of(result) == {GroupState.HANDLED: 1, GroupState.SKIPPED: 1}
    assert result.is_complete


@pytest.mark.full
async def test_a_dead_letter_does_not_hide_the_loss_of_another_type_with_its_id(tmp_path: Path) -> None:
    shop = Service(tmp_path).handle("billing").handle("billing", Refund)
    shop.rejected = {"dead", "dropped"}

    async with shop.app, shop.app.dead_letters() as dead_letters:
        await shop.send(["dead", "dropped"], Refund())
        shop.lose("dead", "dropped")
        await shop.send(["dead", "dropped"])
        await shop.work()
        await dead_letters.drop(await dead_letters.show("dropped"))

        assert await shop.counts() == {"dead": 1, "dropped": 1, "missing": 2}


@pytest.mark.full
async def test_the_history_shows_each_type_that_has_an_id(tmp_path: Path) -> None:
    shop = Service(tmp_path).handle("billing").handle("billing", Refund)

    async with shop.app:
        await shop.orders.publish(Order(), id="order-2")
        await shop.work()
        shop.rejected = {"order-2"}
        await shop.orders.publish(Refund(), id="order-2")
        await shop.work()

        history = await shop.app.history("order-2")

    states = {message.type: message.groups[0].state for message in history.messages}
    assert states == {"Order": "handled", "Refund": "dead"}
