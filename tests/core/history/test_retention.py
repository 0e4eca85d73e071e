"""O7: a sent row outlives `outbox.keep` for as long as a repair may need it."""

import uuid
from datetime import timedelta
from pathlib import Path
from random import Random
from typing import Any

import pytest
from sqlalchemy import make_url, text

from reliamq import Tenant
from reliamq.spi import BrokerUnavailable
from tests.core.history.reconciling import Service, counts_of
from tests.support.databases import KINDS, database_url
from tests.support.jobs import run_job
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]

DAY = 86_400
WEEK = timedelta(days=7)


async def kept_ids(service: Service, tenant: str | None = None) -> set[str]:
    async with service.app.transaction(tenant=tenant) as session:
        return set(await session.scalars(text("SELECT message_id FROM reliamq_outbox_sent")))


async def expire(service: Service, finished: str, tenant: str | None = None) -> set[str]:
    """Run a relay until it has deleted the row of a finished message, and return the ids that remain."""

    async def is_deleted() -> bool:
        await run_job(service.app, "sent-row-expiry")
        return finished not in await kept_ids(service, tenant)

    async with service.running(service.app.run_relay):
        await eventually(is_deleted)
        return await kept_ids(service, tenant)


@pytest.mark.full
@pytest.mark.parametrize("kind", ["sqlite", "psycopg", *KINDS[2:]])
async def test_pending_and_missing_messages_stay_repairable(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    shop = Service(tmp_path, database=database_url(request, kind, tmp_path)).handle("billing")
    await shop.send(["handled"])
    await shop.work()
    await shop.send(["lost", "pending"])
    shop.lose("lost")
    await shop.age(2 * DAY)

    assert await expire(shop, "handled") == {"lost", "pending"}

    assert counts_of(await shop.app.reconcile(since=WEEK, repair=True)) == {"pending": 1, "missing": 1}
    await shop.work()
    assert sorted(message_id for _, message_id in shop.effects) == ["handled", "lost", "pending"]
    await shop.age(2 * DAY)
    assert await expire(shop, "lost") == set()


@pytest.mark.full
@pytest.mark.parametrize("effects", ["transaction", "repeatable"])
async def test_a_stopped_group_of_an_unlisted_service_holds_its_rows_and_is_named(
    effects: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    billing = Service(tmp_path, "billing").handle("billing", effects=effects)
    shop = Service(tmp_path)
    await billing.start()
    await shop.send(["handled"])
    await billing.work()
    await shop.send(["pending"])
    await shop.age(30 * DAY)

    async with shop.running(shop.app.run_relay):
        await eventually(lambda: "group 'billing': 1 sent rows are held beyond outbox.keep" in caplog.text)
        assert await kept_ids(shop) == {"pending"}


@pytest.mark.full
@pytest.mark.parametrize("method", ["list_groups", "list_pending"])
async def test_no_row_expires_while_the_broker_cannot_say_what_is_pending(
    method: str, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*arguments: Any) -> None:
        raise BrokerUnavailable("embedded://", "it is down")

    shop = Service(tmp_path)
    await Service(tmp_path, "billing").handle("billing").start()
    await shop.send(["pending"])
    await shop.age(2 * DAY)
    monkeypatch.setattr(shop.app.backend, method, fail)

    async with shop.running(shop.app.run_relay):
        await eventually(lambda: "their messages cannot be checked" in caplog.text)
        assert await kept_ids(shop) == {"pending"}


@pytest.mark.full
async def test_a_message_that_was_handled_late_can_be_repaired_after_a_restore(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Service(tmp_path).handle("billing")
    await shop.send(["early"])
    await shop.work()
    await shop.send(["late"])
    await shop.age(2 * DAY)
    await shop.work()

    assert await expire(shop, "early") == {"late"}
    assert "are held" not in caplog.text

    await sql(shop.database, "DELETE FROM reliamq_processed")
    assert counts_of(await shop.app.reconcile(since=WEEK)) == {"missing": 1}


@pytest.mark.full
async def test_a_lasting_doubt_holds_rows_only_for_the_inbox_window(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq.history.retention.expiry.MIN_DOUBT_SECONDS", 0.1)
    shop = Service(tmp_path, services={"gone": {"database": f"sqlite:///{tmp_path}/gone.db"}}).handle("billing")
    shop.postponed = {"pending"}
    await shop.send(["old", "pending", "recent"])
    await shop.work(retrying=1)
    await shop.age(20 * DAY)
    await sql(
        shop.database, f"UPDATE reliamq_outbox_sent SET sent_at = sent_at + {18 * DAY} WHERE message_id = 'recent'"
    )

    assert await expire(shop, "old") == {"pending", "recent"}
    assert "are no longer held, although their messages cannot be checked" in caplog.text


@pytest.mark.full
@pytest.mark.parametrize("kind", ["psycopg"])
async def test_a_relay_without_access_to_the_history_tables_deletes_by_age(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    owner = Service(tmp_path, database=database_url(request, kind, tmp_path)).handle("billing")
    await owner.send(["pending"])
    await owner.age(2 * DAY)
    user = f"user_{uuid.uuid4().hex[:8]}"
    await sql(
        owner.database,
        f"CREATE USER {user}",
        f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {user}",
        f"GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {user}",
        f"REVOKE ALL ON reliamq_history_group, reliamq_history_event, reliamq_history_progress FROM {user}",
    )

    url = make_url(owner.database).set(username=user).render_as_string(hide_password=False)
    assert await expire(Service(tmp_path, database=url).handle("billing"), "pending") == set()
    assert "sent rows expire even if their messages are pending" in caplog.text


@pytest.mark.full
async def test_continuous_reconciliation_repairs_a_held_row(tmp_path: Path) -> None:
    shop = Service(tmp_path).handle("billing")
    await shop.send(["lost"])
    shop.lose("lost")
    await shop.age(2 * DAY)

    shop = Service(tmp_path, reconcile={"every": "100ms", "repair": True}).handle("billing")
    async with shop.running(shop.app.run_relay), shop.running(shop.app.run_worker):
        await eventually(lambda: shop.effects == [("billing", "lost")])


@pytest.mark.full
async def test_each_tenant_holds_its_own_rows(tmp_path: Path) -> None:
    urls = {name: f"sqlite:///{tmp_path}/{name}.db" for name in ("acme", "bolt")}
    shop = Service(tmp_path, tenants=lambda: [Tenant(name, database=url) for name, url in urls.items()]).handle(
        "billing"
    )
    await shop.send(["a", "b"], tenant="acme")
    await shop.send(["a"], tenant="bolt")
    await shop.work()
    await shop.send(["b"], tenant="bolt")
    for url in urls.values():
        await sql(url, f"UPDATE reliamq_outbox_sent SET sent_at = sent_at - {2 * DAY}")
        await sql(url, f"UPDATE reliamq_processed SET expires_at = expires_at - {2 * DAY}")

    assert await expire(shop, "a", "acme") == set()
    assert await expire(shop, "a", "bolt") == {"b"}


@pytest.mark.full
@pytest.mark.parametrize("seed", range(3))
async def test_exactly_the_rows_of_unfinished_messages_are_held(seed: int, tmp_path: Path) -> None:
    random = Random(seed)
    fates = {f"m{number}": random.choice(["handled", "dead", "lost", "retrying", "unread"]) for number in range(40)}

    def with_fate(*wanted: str) -> list[str]:
        return [message_id for message_id, fate in fates.items() if fate in wanted]

    shop = Service(tmp_path).handle("billing")
    shop.rejected = set(with_fate("dead"))
    shop.postponed = set(with_fate("retrying"))
    await shop.send([*with_fate("handled", "dead", "lost", "retrying"), "last"])
    shop.lose(*with_fate("lost"))
    await shop.work(retrying=len(shop.postponed))
    await shop.send(with_fate("unread"))
    await shop.age(2 * DAY)

    assert await expire(shop, "last") == set(with_fate("lost", "retrying", "unread"))
