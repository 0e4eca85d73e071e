"""A group redoes its lost effects before it is renamed, because the ids of its follow-ups depend on its name."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import outbox
from reliamq.stores.lock_table.checkpoints import LAST_LOSS
from tests.core.history.reconciling import Order, Service, shop_in
from tests.integrations.cli.grouping import handled, reliamq
from tests.integrations.cli.rolling_back import follow
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.usefixtures("_unhurried_history")]


def billing(folder: Path, group: str) -> Service:
    return Service(folder, "billing").handle(group)


def billing_with_receipts(folder: Path, group: str, receipt_ids: list[str]) -> Service:
    """Return a service that sends a follow-up for each order, and appends its id to `receipt_ids`."""
    service = Service(folder, "billing")
    receipts = service.app.topic("receipts", Order, key=lambda order: order.account, groups=["mail"])

    @service.app.handler(service.orders, group=group, effects="transaction")
    async def charge(order: Order, session: AsyncSession) -> None:
        receipt_ids.append(outbox.add(session, receipts, order))

    return service


def copy_database(source: Path, target: Path) -> None:
    with closing(sqlite3.connect(source)) as original, closing(sqlite3.connect(target)) as copy:
        original.backup(copy)


async def run_until_the_loss_is_recorded(service: Service, folder: Path) -> None:
    async with service.running(service.app.run_worker):
        with closing(sqlite3.connect(folder / "billing.db")) as database:
            await eventually(
                lambda: database.execute("SELECT 1 FROM reliamq_lock WHERE name = ?", [LAST_LOSS]).fetchall()
            )


async def lose_an_effect(old: Service, folder: Path) -> Service:
    """Let `old` handle messages 1 and 2, and restore the backup from between them. Return the publisher."""
    shop = shop_in(folder, "billing")
    await old.start()
    await shop.send(["1"])
    await old.work()

    copy_database(folder / "billing.db", folder / "backup.db")
    await shop.send(["2"])
    await old.work()
    copy_database(folder / "backup.db", folder / "billing.db")
    return shop


@pytest.fixture
async def shop(tmp_path: Path) -> Service:
    """A publisher whose message 2 has lost its effect in group `old`."""
    return await lose_an_effect(billing(tmp_path, "old"), tmp_path)


@pytest.mark.usefixtures("shop")
async def test_a_group_that_has_not_run_since_a_restore_keeps_its_name(tmp_path: Path) -> None:
    result = await reliamq(billing(tmp_path, "new"), "groups rename old new --yes", code=1)
    assert "follow-up messages would get new ids. Deploy 'old' again" in result.stderr

    await reliamq(billing(tmp_path, "new"), "groups rename old new --yes --allow-repeats")


async def test_a_restore_that_only_the_checkpoint_of_another_group_shows_also_prevents_a_rename(tmp_path: Path) -> None:
    """A worker that crashes may have advanced one checkpoint for all of its groups."""
    await lose_an_effect(billing(tmp_path, "books"), tmp_path)
    old = billing(tmp_path, "books").handle("old")
    await old.start()

    result = await reliamq(billing(tmp_path, "books").handle("new"), "groups rename old new --yes", code=1)
    assert "follow-up messages would get new ids" in result.stderr


async def test_a_rename_waits_for_the_repaired_messages_and_its_rollback_does_not(shop, tmp_path: Path) -> None:
    old = billing(tmp_path, "old")
    await run_until_the_loss_is_recorded(old, tmp_path)
    assert (await shop.app.reconcile(repair=True)).repaired == 1

    result = await reliamq(old, "groups rename old new --yes", code=1)
    assert "follow-up messages would get new ids. Let 'old' consume" in result.stderr

    await old.work()
    await follow(old, "`reliamq groups rename old new`")
    await shop.send(["3"])
    await follow(old, "`reliamq groups rename new old`")
    await old.work()
    assert handled(old) == ["2", "3"]


async def test_a_follow_up_keeps_its_id_if_the_repair_comes_before_the_rename(tmp_path: Path) -> None:
    receipt_ids: list[str] = []
    old = billing_with_receipts(tmp_path, "old", receipt_ids)
    shop = await lose_an_effect(old, tmp_path)
    await run_until_the_loss_is_recorded(old, tmp_path)

    await shop.app.reconcile(repair=True)
    await old.work()
    new = billing_with_receipts(tmp_path, "new", receipt_ids)
    await follow(new, "`reliamq groups rename old new`")
    await new.work()

    _, lost, repeated = receipt_ids
    assert repeated == lost


@pytest.mark.xfail(raises=AssertionError, reason="the id depends on the group, and a rename does not wait for a repair")
async def test_a_follow_up_keeps_its_id_if_the_rename_comes_before_the_repair(tmp_path: Path) -> None:
    receipt_ids: list[str] = []
    old = billing_with_receipts(tmp_path, "old", receipt_ids)
    shop = await lose_an_effect(old, tmp_path)
    await run_until_the_loss_is_recorded(old, tmp_path)

    new = billing_with_receipts(tmp_path, "new", receipt_ids)
    await follow(new, "`reliamq groups rename old new`")
    await new.work()
    await shop.app.reconcile(repair=True)
    await new.work()

    _, lost, repeated = receipt_ids
    assert repeated == lost
