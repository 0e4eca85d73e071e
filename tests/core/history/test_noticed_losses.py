"""A service records the losses that it notices, and its publishers then check their messages again."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest

from reliamq import Tenant
from reliamq.app import databases_of
from reliamq.database import open_engine
from reliamq.history import AffectedGroup
from reliamq.history.reconciliation.continuous import rounds
from reliamq.history.reconciliation.losses import NoticedLoss, read_losses
from reliamq.parts.data_loss import DatabaseLoss
from reliamq.settings import TableSettings
from reliamq.stores.lock_table.checkpoints import DatabaseCheckpoints
from tests.core.checkpoints.test_relays import restorable_database
from tests.core.history.reconciling import Service
from tests.core.history.test_restores import Scene, around_next_check, open_scene
from tests.support.dashboards import service_settings
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]
LOSE_MIDDLE = "DELETE FROM reliamq_processed WHERE message_id = 'middle'"
ONE_MISSING = (AffectedGroup("orders", "billing", "billing", missing=1),)


@pytest.fixture(autouse=True)
def _like_days_of_kept_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rounds, "SWEEP", rounds.Budget("sweep", "verified", 0, 0))
    monkeypatch.setattr(rounds, "DELAY_SECONDS", 0.0)
    monkeypatch.setattr(rounds, "MIN_ROUND_SECONDS", 3600.0)


async def record_loss(url: str, server: str = "database") -> None:
    """Record a loss as the worker does that notices it."""
    async with open_engine(url) as engine:
        checkpoints = DatabaseCheckpoints(engine, TableSettings())
        if server == "broker":
            await checkpoints.record_broker_loss()
        else:
            await checkpoints.record_loss(DatabaseLoss("", "", survived_until=None, age_seconds=0, noticed_at=0))


async def losses_of(service: Service) -> Sequence[NoticedLoss]:
    async with databases_of(service.app) as databases:
        return [loss async for loss in read_losses(databases)]


async def deliver_between_canaries(scene: Scene) -> None:
    await scene.deliver("oldest")
    await scene.deliver("middle")
    await scene.deliver(*map(str, range(30)))
    await scene.verify()


async def test_there_are_no_losses_without_a_database_a_file_or_a_table(tmp_path: Path) -> None:
    shop = Service(tmp_path)
    assert await losses_of(Service(tmp_path, database=None)) == []
    assert await losses_of(shop) == []
    assert not await anyio.Path(tmp_path / "shop.db").exists()

    await sql(shop.database, "CREATE TABLE invoice (id INTEGER)")
    assert await losses_of(shop) == []

    await sql(shop.database, "CREATE TABLE reliamq_lock (broken INTEGER)")
    with pytest.raises(Exception, match="no such column"):
        await losses_of(shop)


@pytest.mark.full
@pytest.mark.parametrize("is_live", [False, True])
@pytest.mark.parametrize("role", ["consumer", "publisher", "tenant"])
async def test_a_restore_is_recorded(tmp_path: Path, role: str, is_live: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The service is idle after the restore, and the tenant never publishes."""
    for name in ("checkpoints.monitor.IDLE_READ_SECONDS", "relay.IDLE_WRITE_SECONDS"):
        monkeypatch.setattr(f"reliamq.durability.{name}", 1.0 if is_live else 3600.0)
    database = restorable_database(tmp_path)
    tenants = [Tenant("north", database=database.url)]
    options: dict[str, Any] = {"tenants": lambda: tenants} if role == "tenant" else {"database": database.url}
    service = Service(tmp_path, **options).handle("billing")

    def running() -> AbstractAsyncContextManager[None]:
        process = Service(tmp_path, **options).handle("billing")
        return process.running(process.app.run_worker if role == "consumer" else process.app.run_relay)

    async def checkpoint(url: str) -> int:
        """Return the newest confirmed checkpoint, for which two rows have the same value."""
        query = "SELECT token FROM reliamq_lock WHERE name LIKE 'reliamq-checkpoint/%'"
        tokens = await sql(service.database, query) + (await sql(url, query) if role == "tenant" else [])
        return max((token for token in await sql(url, query) if tokens.count(token) > 1), default=0)

    async def has_advanced() -> bool:
        return await checkpoint(database.url) > backed_up

    backed_up = 0
    async with running():
        await eventually(has_advanced)
    database.snapshot()
    backed_up = await checkpoint(database.url)

    async with running():
        await eventually(has_advanced)
        assert await losses_of(service) == []
        if is_live:
            await anyio.to_thread.run_sync(database.restore)
            await eventually(lambda: losses_of(service))

    if not is_live:
        database.restore()
        async with running():
            await eventually(lambda: losses_of(service))

    (loss,) = await losses_of(service)
    assert (loss.server, loss.tenant) == ("database", "north" if role == "tenant" else None)


@pytest.mark.full
@pytest.mark.parametrize("access", ["url", "database", "own"])
async def test_a_noticed_loss_that_no_canary_shows_causes_one_new_check(
    tmp_path: Path, access: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "reliamq.history")
    async with open_scene(tmp_path, access) as scene:
        await deliver_between_canaries(scene)
        await sql(scene.billing.database, LOSE_MIDDLE)
        await scene.verify()

        await record_loss(scene.billing.database)
        for status in (await scene.round(), await scene.round()):
            assert (status.missing, status.unknown, status.is_complete) == (1, 0, True)

    assert caplog.text.count("has noticed a loss") == 1


@pytest.mark.full
async def test_a_loss_during_a_round_leaves_it_incomplete(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def lose() -> None:
        await sql(scene.billing.database, LOSE_MIDDLE)
        await record_loss(scene.billing.database)

    async with open_scene(tmp_path, "url") as scene:
        await deliver_between_canaries(scene)
        await scene.deliver("new")
        around_next_check(monkeypatch, lose, is_before=False)
        status = await scene.round()

        (loss,) = await losses_of(scene.billing)
        assert not status.is_complete
        assert status.checked_at < loss.noticed_at
        assert (await scene.round()).affected == ONE_MISSING


async def test_no_result_is_complete_before_the_last_messages_before_a_loss_are_checked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rounds, "DELAY_SECONDS", 3600.0)
    async with open_scene(tmp_path, "url") as scene:
        await scene.shop.send(["lost"])
        scene.shop.lose("lost")
        await record_loss(scene.billing.database, "broker")
        assert not (await scene.round()).is_complete

        monkeypatch.setattr(rounds, "DELAY_SECONDS", 0.0)
        status = await scene.round()
        assert (status.is_complete, status.affected) == (True, ONE_MISSING)


@pytest.mark.full
@pytest.mark.parametrize("noticed_in", ["shop", "shop-acme", "billing", "billing-acme"])
async def test_with_tenants_the_main_databases_count_too(
    tmp_path: Path, noticed_in: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def tenants_of(service: str) -> Any:
        return lambda: [Tenant("acme", database=f"sqlite:///{tmp_path}/{service}-acme.db")]

    monkeypatch.setattr(rounds, "DELAY_SECONDS", 3600.0)
    billing = Service(tmp_path, "billing", tenants=tenants_of("billing")).handle("billing")
    async with billing.app, service_settings(billing.app) as settings:
        reconcile = {"every": timedelta(microseconds=1)}
        shop = Service(tmp_path, tenants=tenants_of("shop"), services={"billing": settings}, reconcile=reconcile)
        async with shop.app:
            scene = Scene(shop, billing, shop)
            assert (await scene.round()).is_complete

            await record_loss(f"sqlite:///{tmp_path}/{noticed_in}.db")
            assert not (await scene.round()).is_complete
            assert len([*await losses_of(shop), *await losses_of(billing)]) == 1


@pytest.mark.full
async def test_a_repair_is_incomplete_if_a_dashboard_reports_a_loss_after_unknown_messages(tmp_path: Path) -> None:
    billing = Service(tmp_path, "billing").handle("billing", effects="repeatable")
    async with billing.app, service_settings(billing.app) as settings:
        shop = Service(tmp_path, groups=["billing"], services={"billing": settings})
        await shop.send(["1"])
        await billing.work()
        assert "the repair is incomplete" not in str((await shop.app.reconcile(repair=True)).notes)

        await record_loss(billing.database)
        assert "the repair is incomplete" in str((await shop.app.reconcile(repair=True)).notes)
