"""No way of resending repeats what a group has settled or never had to handle, whatever was deployed since."""

from __future__ import annotations

import random
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest

from reliamq import CloudEvents, ConfigurationError, GroupSpec, Tenant, outbox
from reliamq.spi import GroupListing, OutboxError, Unroutable
from tests.core.history.reconciling import Order, Refund, Service, counts_of
from tests.support.databases import MYSQL, database_url
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]
DAY = 86_400.0
ALL = datetime.fromtimestamp(0, UTC)
LONG = {"outbox": {"keep": "30d"}, "worker": {"processed_window": "60d"}}


async def replay(service: Service, tenant: str | None = None, **options: Any) -> int:
    async with service.app.outbox_store(tenant=tenant) as store:
        count = await store.replay(since=ALL, **options)
    await service.send([], tenant=tenant)  # relays the rows, if they were queued
    return count


async def drop(service: Service, message_id: str) -> None:
    async with service.app.dead_letters() as queue:
        assert await queue.drop(await queue.show(message_id))


async def replay_dead_letters(service: Service, **options: Any) -> int:
    async with service.app, service.app.dead_letters() as queue:
        return await queue.replay(await queue.list(), **options)


async def pass_days(days: float, *services: Service) -> None:
    """Age the databases, and delete the records that have expired by then."""
    now = datetime.now(UTC).timestamp()
    for service in services:
        await service.age(days * DAY)
        await sql(
            service.database,
            f"UPDATE reliamq_history_event SET happened_at = happened_at - {days * DAY}",
            *(
                f"UPDATE reliamq_{name} SET expires_at = expires_at - {days * DAY}"
                for name in ("history_event", "lease")
            ),
            *(
                f"DELETE FROM reliamq_{name} WHERE expires_at < {now}"
                for name in ("processed", "history_event", "lease")
            ),
        )


def ids_of(service: Service, group: str = "billing") -> list[str]:
    return [message_id for name, message_id in service.effects if name == group]


# --- the outbox --------------------------------------------------------------------------------------------------


@pytest.mark.full
@pytest.mark.parametrize("driver", ["sqlite", "psycopg", MYSQL])
async def test_a_replay_sends_neither_dropped_nor_dead_messages(
    driver: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    shop = Service(tmp_path, database=database_url(request, driver, tmp_path))
    shop.handle("billing").handle("cache", effects="repeatable")
    shop.rejected = {"dead", "dropped"}
    async with shop.app:
        await shop.send(["handled", "dead", "dropped", "lost"])
        shop.lose("lost")
        await shop.work()
        await drop(shop, "dropped")
        shop.rejected.clear()

        count = await replay(shop)
        await shop.work()

    assert ids_of(shop) == ["handled", "lost"]
    assert ids_of(shop, "cache") == ["handled", "handled", "lost"]
    assert count == 2


@pytest.mark.full
async def test_messages_older_than_the_consumers_window_need_confirmation(tmp_path: Path) -> None:
    billing = Service(tmp_path, "billing").handle("billing")
    shop = Service(tmp_path, services={"billing": {"database": billing.database}}, **LONG)
    await billing.start()
    await shop.send(["old"])
    await billing.work()
    await pass_days(20, shop, billing)
    await shop.send(["lost"])
    shop.lose("lost")

    with suppress(OutboxError):
        await replay(shop)
    await billing.work()
    assert ids_of(billing) == ["old", "lost"]

    with pytest.raises(OutboxError, match=r"1 messages are held back.*--group billing --allow-repeats"):
        await replay(shop)
    assert await replay(shop, group="billing", allow_repeats=True) == 1


@pytest.mark.full
async def test_a_repeatable_handler_ends_with_the_latest_message_of_a_key(tmp_path: Path) -> None:
    shop = Service(tmp_path, history={"keep": "1d"}).handle("cache", effects="repeatable")
    await shop.send(["v1", "v2"])
    shop.lose("v1")
    await shop.work()
    assert await shop.counts("cache") == {"handled": 1, "unknown": 1}

    await replay(shop, group="cache")
    await shop.work()

    assert ids_of(shop, "cache") == ["v2", "v1", "v2"]


@pytest.mark.full
async def test_groups_that_cannot_be_listed_need_confirmation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def list_nothing(backend: object, topics: list[str]) -> dict[str, GroupListing]:
        return dict.fromkeys(topics, GroupListing(incomplete_reason="no management API"))

    shop = Service(tmp_path).handle("billing")
    mail = Service(tmp_path, "mail").handle("mail")
    monkeypatch.setattr(type(shop.app.backend), "list_groups", list_nothing)
    await mail.start()
    await shop.send(["a"])
    shop.lose("a")

    with pytest.raises(OutboxError, match=r"known groups \(billing\).*--topic orders --allow-repeats"):
        await replay(shop)
    await shop.work()
    assert ids_of(shop) == ["a"]

    assert await replay(shop, allow_repeats=True) == 1
    await mail.work()
    assert ids_of(mail, "mail") == ["a"]


@pytest.mark.full
async def test_a_drop_stays_on_record_for_the_window_of_the_workers(tmp_path: Path) -> None:
    shop = Service(tmp_path, **LONG).handle("billing")
    shop.rejected = {"a"}
    await shop.send(["a"])
    await shop.work()

    await drop(Service(tmp_path).handle("billing"), "a")
    await pass_days(20, shop)

    assert counts_of(await shop.app.reconcile(since=ALL)) == {"dropped": 1}


@pytest.mark.full
async def test_a_raised_window_does_not_make_handled_messages_missing(tmp_path: Path) -> None:
    shop = Service(tmp_path).handle("billing")
    await shop.send(["handled", "lost"])
    shop.lose("lost")
    await shop.work()

    deployed = Service(tmp_path, **LONG).handle("billing")
    await deployed.work()
    assert await deployed.counts() == {"handled": 1, "missing": 1}

    await pass_days(20, deployed)
    assert counts_of(await deployed.app.reconcile(since=ALL, repair=True)) == {"unknown": 2}


@pytest.mark.full
@pytest.mark.parametrize("seed", range(4))
async def test_no_sequence_of_deploys_makes_a_resend_repeat_anything(seed: int, tmp_path: Path) -> None:
    chance = random.Random(seed)
    shop = Service(tmp_path, services={"billing": {"database": f"sqlite:///{tmp_path}/billing.db"}}, **LONG)

    for step in range(4):
        billing = Service(tmp_path, "billing", worker={"processed_window": chance.choice(["9d", "14d", "40d"])})
        effects = chance.choice(["transaction", "transaction", "lease"])
        billing.handle("billing", effects=effects)
        if chance.random() < 0.5:
            billing.handle("billing", Refund)
        await billing.work()

        billing.rejected = {f"dropped-{step}"}
        await shop.send([f"handled-{step}", f"dropped-{step}"])
        await shop.send([f"refund-{step}"], Refund())
        await billing.work()
        await drop(billing, f"dropped-{step}")
        billing.rejected.clear()
        billing.effects.clear()
        await pass_days(chance.choice([1, 6, 10]), shop, billing)
        await billing.work()

        await shop.send([f"lost-{step}"])
        shop.lose(f"lost-{step}")
        if chance.random() < 0.5:
            await shop.app.reconcile(since=ALL, repair=True)
        with suppress(OutboxError):
            await replay(shop)
        await billing.work()
        assert ids_of(billing) == [f"lost-{step}"]


@pytest.mark.full
@pytest.mark.parametrize("effects", ["transaction", "repeatable"])
async def test_a_new_or_renamed_group_gets_no_older_messages(effects: str, tmp_path: Path) -> None:
    shop = Service(tmp_path).handle("billing")
    await shop.send(["a"])
    await shop.work()
    await pass_days(0.1, shop)
    deployed = Service(tmp_path, groups=[GroupSpec("invoicing", start="latest")]).handle("invoicing", effects=effects)
    await deployed.work()

    with suppress(OutboxError):
        await replay(deployed)
    await deployed.work()

    assert deployed.effects == []


@pytest.mark.full
async def test_a_tenants_messages_are_replayed_to_one_group(tmp_path: Path) -> None:
    tenants = [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in ("north", "south")]
    shop = Service(tmp_path, tenants=lambda: tenants).handle("billing").handle("mail", effects="lease")
    await shop.send(["a", "b"], tenant="north")
    await shop.send(["b"], tenant="south")
    shop.lose("north/b", "south/b")
    await shop.work()
    shop.effects.clear()

    await replay(shop, "north", group="mail")
    await shop.work()

    assert shop.effects == [("mail", "north/b")]
    with pytest.raises(ConfigurationError, match=r"no group 'male'.*billing, mail"):
        await replay(shop, "north", group="male")


@pytest.mark.full
async def test_an_external_topic_is_replayed_only_with_confirmation(tmp_path: Path) -> None:
    shop = Service(tmp_path, topic={"external": CloudEvents()}).handle("billing")
    shop.handle("cache", effects="repeatable")
    await shop.send(["a"])
    shop.lose("a")

    with pytest.raises(OutboxError, match="the topic is external"):
        await replay(shop)
    await replay(shop, allow_repeats=True)
    await shop.work()

    assert ids_of(shop) == ["a"]


@pytest.mark.full
async def test_a_new_message_does_not_wait_for_a_large_replay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reliamq.history.tracking.spool.PAGE", 5)
    monkeypatch.setattr("reliamq.history.resending.throttle.MAX_LAG", 4)
    monkeypatch.setattr("reliamq.history.resending.throttle.STALL_SECONDS", 3600)
    shop = Service(tmp_path)
    accounts: list[str] = []
    released = anyio.Event()

    @shop.app.handler(shop.orders, group="cache", effects="repeatable", concurrency=1)
    async def refresh(order: Order) -> None:
        accounts.append(order.account)
        if order.account != "first":
            await released.wait()

    lost = [f"lost-{number}" for number in range(30)]
    await shop.send(lost)
    shop.lose(*lost)

    async with shop.running(shop.app.run_worker), anyio.create_task_group() as tasks:
        await shop.orders.publish(Order(account="first"))
        await eventually(lambda: accounts)
        tasks.start_soon(lambda: replay(shop, group="cache"))
        await eventually(lambda: "ada" in accounts)
        await shop.send(["new"], Order(account="new"))
        assert (await shop.app.status()).groups[0].unfinished <= 7

        released.set()
        await eventually(lambda: len(accounts) == 32)


@pytest.mark.full
async def test_continuous_reconciliation_logs_the_command_for_unknown_messages(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Service(tmp_path, groups=["billing"])
    await shop.send(["a"])
    shop.lose("a")
    await shop.age(60)

    checking = Service(tmp_path, groups=["billing"], reconcile={"every": "1s"})
    async with checking.running(checking.app.run_relay):
        await eventually(lambda: "--topic orders --group billing --allow-repeats" in caplog.text)


# --- dead letters ------------------------------------------------------------------------------------------------


async def with_handled_dead_letter(folder: Path, days: float) -> Service:
    """Return a service with a dead letter of this age, of which it has handled another copy."""
    shop = Service(folder).handle("billing")
    message = replace(shop.orders.message(Order(), id="a"), time=datetime.now(UTC) - timedelta(days=days))
    async with shop.app:
        for rejected in ({"a"}, set()):
            shop.rejected = rejected
            await shop.app.publish(replace(message, only_group="billing"))
            await shop.work()

    assert ids_of(shop) == ["a"]
    await pass_days(days, shop)
    return shop


@pytest.mark.full
async def test_the_age_of_a_delayed_dead_letter_counts_from_its_due_time(tmp_path: Path) -> None:
    shop = Service(tmp_path).handle("billing")
    shop.rejected = {"a"}
    now = datetime.now(UTC)
    async with shop.app, shop.app.transaction() as session:
        outbox.add(session, shop.orders, Order(), id="a", at=now)
    await sql(shop.database, f"UPDATE reliamq_outbox_later SET time = '{(now - timedelta(days=30)).isoformat()}'")
    await shop.send([])
    await shop.work()

    assert await replay_dead_letters(shop) == 1


@pytest.mark.full
async def test_a_dead_letter_older_than_the_inbox_window_needs_confirmation(tmp_path: Path) -> None:
    shop = await with_handled_dead_letter(tmp_path, days=20)

    with suppress(Unroutable):
        await replay_dead_letters(shop)
    await shop.work()
    assert ids_of(shop) == ["a"]

    with pytest.raises(Unroutable, match=r"older than the inbox window.*--allow-repeats.*1 kept"):
        await replay_dead_letters(shop)
    assert await replay_dead_letters(shop, allow_repeats=True) == 1


@pytest.mark.full
@pytest.mark.parametrize("deploy", ["window", "effects", "group"])
async def test_a_deploy_does_not_make_a_dead_letter_take_effect_twice(deploy: str, tmp_path: Path) -> None:
    await with_handled_dead_letter(tmp_path, days=20 if deploy == "window" else 1)
    group = "invoicing" if deploy == "group" else "billing"
    deployed = Service(tmp_path, groups=[GroupSpec(group, start="latest")], **LONG)
    deployed.handle(group, effects="lease" if deploy == "effects" else "transaction")
    await deployed.work()

    with pytest.raises(Unroutable, match="could apply it twice"):
        await replay_dead_letters(deployed, to_group=group)
