"""A backup is restored that is older than one of a group's handlers."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from tests.core.history.reconciling import Refund, Service, shop_in
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full]


@pytest.mark.parametrize("was_rolled_back", [False, True])
async def test_the_lost_effects_of_a_newer_handler_are_repaired(tmp_path: Path, was_rolled_back: bool) -> None:
    def billing(*, handles_refunds: bool) -> Service:
        service = Service(tmp_path, "billing").handle("billing")
        return service.handle("billing", Refund) if handles_refunds else service

    async def is_missing() -> bool:
        return (await shop.counts()).get("missing") == 1

    shop = shop_in(tmp_path, "billing")
    await billing(handles_refunds=was_rolled_back).start()
    await shop.send(["skipped"], Refund())
    await shop.send(["order"])
    await billing(handles_refunds=False).work()

    with closing(sqlite3.connect(tmp_path / "billing.db")) as database, closing(sqlite3.connect(":memory:")) as backup:
        database.backup(backup)
        await shop.send(["lost"], Refund())
        await billing(handles_refunds=True).work()
        backup.backup(database)

    restored = billing(handles_refunds=True)
    async with restored.running(restored.app.run_worker):
        await eventually(is_missing)

    assert (await shop.app.reconcile(repair=True)).repaired == 1
    await restored.work()
    assert restored.effects == [("billing", "lost")]
