"""A group redoes its lost effects before it is renamed, because the ids of its follow-ups depend on its name."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from reliamq.stores.lock_table.checkpoints import LAST_LOSS
from tests.core.history.reconciling import Service, shop_in
from tests.integrations.cli.grouping import handled, reliamq
from tests.integrations.cli.rolling_back import follow
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.usefixtures("_unhurried_history")]


def billing(folder: Path, group: str) -> Service:
    return Service(folder, "billing").handle(group)


def copy_database(source: Path, target: Path) -> None:
    with closing(sqlite3.connect(source)) as original, closing(sqlite3.connect(target)) as copy:
        original.backup(copy)


@pytest.fixture
async def shop(tmp_path: Path) -> Service:
    """A publisher whose message 2 has lost its effect in group `old`."""
    shop = shop_in(tmp_path, "billing")
    await billing(tmp_path, "old").start()
    await shop.send(["1"])
    await billing(tmp_path, "old").work()

    copy_database(tmp_path / "billing.db", tmp_path / "backup.db")
    await shop.send(["2"])
    await billing(tmp_path, "old").work()
    copy_database(tmp_path / "backup.db", tmp_path / "billing.db")
    return shop


@pytest.mark.usefixtures("shop")
async def test_a_group_that_has_not_run_since_a_restore_keeps_its_name(tmp_path: Path) -> None:
    result = await reliamq(billing(tmp_path, "new"), "groups rename old new --yes", code=1)
    assert "follow-up messages would get new ids. Deploy 'old' again" in result.stderr

    await reliamq(billing(tmp_path, "new"), "groups rename old new --yes --allow-repeats")


async def test_a_rename_waits_for_the_repaired_messages_and_its_rollback_does_not(shop, tmp_path: Path) -> None:
    old = billing(tmp_path, "old")
    async with old.running(old.app.run_worker):
        with closing(sqlite3.connect(tmp_path / "billing.db")) as database:
            await eventually(
                lambda: database.execute("SELECT 1 FROM reliamq_lock WHERE name = ?", [LAST_LOSS]).fetchall()
            )
    assert (await shop.app.reconcile(repair=True)).repaired == 1

    result = await reliamq(old, "groups rename old new --yes", code=1)
    assert "follow-up messages would get new ids. Let 'old' consume" in result.stderr

    await old.work()
    await follow(old, "`reliamq groups rename old new`")
    await shop.send(["3"])
    await follow(old, "`reliamq groups rename new old`")
    await old.work()
    assert handled(old) == ["2", "3"]
