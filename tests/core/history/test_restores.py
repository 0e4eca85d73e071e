"""A restore never leaves lost messages verified, and no repair acts on a half-restored inbox."""

from __future__ import annotations

import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest

from reliamq.app import Internals
from reliamq.brokers.backlog import BacklogReader
from reliamq.history.reconciliation.continuous import rounds
from reliamq.history.reconciliation.continuous.job import reconciliation_job
from reliamq.history.reconciliation.reconciler import Reconciler
from reliamq.history.results import ReconciliationStatus
from tests.core.history.reconciling import Refund, Service, counts_of, reasons_of
from tests.support.dashboards import service_settings
from tests.support.databases import MYSQL, database_url
from tests.support.jobs import runner_of
from tests.support.servers.postgresql import postgresql_18
from tests.support.tenants import sql
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]
TABLES = ("history_group", "history_event", "lease", "processed")
EMPTY_SECONDS = "reliamq.history.reconciliation.continuous.restores.MIN_EMPTY_SECONDS"


@pytest.fixture(autouse=True)
def _like_days_of_kept_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    """With many rows, the sweep takes days to come back to a message."""
    monkeypatch.setattr(rounds, "SWEEP", rounds.Budget("sweep", "verified", 0, 0))
    monkeypatch.setattr(rounds, "RECHECK", rounds.Budget("recheck", "open", 1e12, 0))
    monkeypatch.setattr(rounds, "UNKNOWN", rounds.Budget("unknown", "unknown", 0, 0))
    monkeypatch.setattr(rounds, "DELAY_SECONDS", 0.0)
    monkeypatch.setattr(rounds, "MIN_ROUND_SECONDS", 3600.0)
    monkeypatch.setattr(EMPTY_SECONDS, 3600.0)


class Scene:
    """A shop and its consumer. The test runs each round itself, so that it can restore between any two."""

    def __init__(self, shop: Service, billing: Service, checker: Service) -> None:
        self.shop = shop
        self.billing = billing
        self.checker = checker

    async def deliver(self, *ids: str, model: Any = None) -> None:
        await self.shop.send(ids, model)
        await self.billing.work()

    async def round(self) -> Any:
        job = reconciliation_job(Internals(self.checker.app).history.snapshot())
        runner = runner_of(self.checker.app)
        async with runner.running([replace(job, initial_delay=3600)]):
            await runner.run_now("reconciliation")
        return await self.checker.app.reconciliation_status()

    async def verify(self) -> None:
        started_at = time.time()
        status = await self.round()
        assert (status.missing, status.unknown) == (0, 0)
        assert status.verified_until.timestamp() >= started_at - 0.002

    async def doubts(self, status: ReconciliationStatus, message_id: str) -> bool:
        (sent_at,) = await sql(
            self.shop.database, f"SELECT sent_at FROM reliamq_outbox_sent WHERE message_id = '{message_id}'"
        )
        assert status.verified_until is not None
        return bool(status.missing + status.unknown and status.verified_until.timestamp() <= sent_at + 1e-6)

    async def repaired(self) -> list[str]:
        query = "SELECT message_id FROM reliamq_history_event WHERE event = 'repaired' ORDER BY position"
        return await sql(self.shop.database, query)

    async def back_up(self, *tables: str) -> None:
        await self._for_each(
            tables, "DROP TABLE IF EXISTS backup_{0}", "CREATE TABLE backup_{0} AS SELECT * FROM reliamq_{0}"
        )

    async def empty(self, *tables: str) -> None:
        await self._for_each(tables, "DELETE FROM reliamq_{0}")

    async def fill(self, *tables: str) -> None:
        await self._for_each(tables, "DELETE FROM reliamq_{0}", "INSERT INTO reliamq_{0} SELECT * FROM backup_{0}")

    async def _for_each(self, tables: tuple[str, ...], *statements: str) -> None:
        await sql(self.billing.database, *[text.format(table) for table in tables or TABLES for text in statements])


@asynccontextmanager
async def open_scene(
    folder: Path, access: str = "database", *, repair: bool = False, every: float = 1e-6, **options: Any
) -> AsyncIterator[Scene]:
    """With the access "own", billing runs in the shop's database."""
    billing = Service(folder, "billing", **options).handle("billing")
    await billing.start()
    await billing.age(30)
    reconcile = {"every": timedelta(seconds=every), "repair": repair}

    if access == "own":
        checker = Service(folder, "billing", reconcile=reconcile, **options).handle("billing")
        async with billing.app, checker.app:
            yield Scene(billing, billing, checker)
        return

    async with service_settings(billing.app, access) as settings:
        shop = Service(folder, groups=["billing"])
        checker = Service(folder, groups=["billing"], services={"billing": settings}, reconcile=reconcile)
        async with shop.app, billing.app, checker.app:
            yield Scene(shop, billing, checker)


def around_next_check(
    monkeypatch: pytest.MonkeyPatch, action: Callable[[], Awaitable[None]], *, is_before: bool
) -> None:
    check = Reconciler.check

    async def interrupted(reconciler: Reconciler, *arguments: Any) -> None:
        monkeypatch.setattr(Reconciler, "check", check)
        if is_before:
            await action()
        await check(reconciler, *arguments)
        if not is_before:
            await action()

    monkeypatch.setattr(Reconciler, "check", interrupted)


@pytest.mark.parametrize("access", ["url", *full("database", "own")])
async def test_a_restore_that_fills_empty_tables_is_repaired_exactly(tmp_path: Path, access: str) -> None:
    async with open_scene(tmp_path, access, repair=True) as scene:
        await scene.deliver("kept")
        await scene.back_up()
        await scene.deliver("lost")
        await scene.verify()

        await scene.empty()
        statuses = [await scene.round(), await scene.round()]
        await scene.fill("history_group")
        statuses += [await scene.round(), await scene.round()]
        await scene.fill("processed")

        assert (await scene.round()).missing == 1
        assert all([await scene.doubts(status, "lost") for status in statuses])
        await scene.round()
        assert await scene.repaired() == ["lost"]

        await scene.billing.work()
        await scene.verify()


@pytest.mark.full
@pytest.mark.parametrize("driver", ["sqlite", "asyncpg", MYSQL])
@pytest.mark.parametrize("seed", range(3))
async def test_random_restores_are_counted_and_repaired_exactly(
    tmp_path: Path, request: pytest.FixtureRequest, driver: str, seed: int
) -> None:
    choices = random.Random(f"{driver}/{seed}")
    async with open_scene(tmp_path, repair=True, database=database_url(request, driver, tmp_path)) as scene:
        await scene.deliver("first")
        await scene.verify()
        lost: list[str] = []

        for number in range(3):
            if not lost or choices.random() < 0.5:  # otherwise the same backup is restored again
                await scene.back_up()
                lost = []
            new = [f"{number}-{index}" for index in range(choices.randint(1, 15))]
            lost += new
            await scene.deliver(*new)
            if choices.random() < 0.7:
                await scene.verify()

            earlier = len(await scene.repaired())
            await scene.empty()
            for table in choices.sample(TABLES, len(TABLES)):
                for _ in range(choices.randrange(3)):
                    status = await scene.round()
                    assert await scene.doubts(status, lost[0]) or len(await scene.repaired()) > earlier
                await scene.fill(table)

            await scene.round()
            await scene.round()
            assert (await scene.repaired())[earlier:] == lost
            await scene.billing.work()
            await scene.verify()


@pytest.mark.full
async def test_a_redelivery_of_the_newest_messages_does_not_hide_the_loss_of_others(tmp_path: Path) -> None:
    newest = [str(number) for number in range(30)]
    async with open_scene(tmp_path) as scene:
        await scene.deliver("kept")
        await scene.back_up()
        await scene.deliver("lost")
        between = datetime.now(UTC)
        await scene.deliver(*newest)
        await scene.verify()

        await scene.fill()
        await scene.checker.app.reconcile(since=between, repair=True)
        await scene.billing.work()
        assert (await scene.round()).missing == 1


@pytest.mark.full
@pytest.mark.parametrize("access", ["database", "own"])
async def test_a_restore_right_after_a_check_is_noticed(
    tmp_path: Path, access: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_scene(tmp_path, access) as scene:
        await scene.deliver("kept")
        await scene.verify()
        await scene.back_up()
        await scene.deliver("lost")

        around_next_check(monkeypatch, scene.fill, is_before=False)
        assert await scene.doubts(await scene.round(), "lost")
        assert (await scene.round()).missing == 1


@pytest.mark.full
async def test_a_restore_that_begins_during_a_repair_stops_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_scene(tmp_path, repair=True) as scene:
        await scene.shop.send(["kept", "lost"])
        scene.shop.lose("lost")
        await scene.billing.work()
        assert (await scene.round()).missing == 1

        around_next_check(monkeypatch, scene.empty, is_before=True)
        await scene.round()
        assert await scene.repaired() == []


@pytest.mark.full
async def test_a_backup_with_an_empty_inbox_is_repaired_after_a_wait(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_scene(tmp_path, repair=True) as scene:
        await scene.back_up()
        await scene.deliver("lost")
        await scene.verify()

        await scene.fill()
        assert [(await scene.round()).missing for _ in range(3)] == [1, 1, 1]
        assert await scene.repaired() == []

        monkeypatch.setattr(EMPTY_SECONDS, 0.0)
        await scene.round()
        assert await scene.repaired() == ["lost"]


@pytest.mark.full
async def test_a_backup_that_is_older_than_a_handler_leaves_its_messages_unverified(tmp_path: Path) -> None:
    def deploy() -> Service:
        return Service(tmp_path, "billing").handle("billing").handle("billing", Refund)

    async with open_scene(tmp_path) as scene:
        await scene.deliver("kept")
        await scene.back_up()
        scene.billing = deploy()
        await scene.deliver("lost", model=Refund())
        await scene.verify()

        await scene.fill()
        statuses = [await scene.round(), await scene.round()]
        await deploy().work()
        statuses += [await scene.round(), await scene.round()]
        assert [await scene.doubts(status, "lost") for status in statuses] == [True] * 4


@pytest.mark.full
async def test_sent_rows_that_are_restored_last_are_checked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rounds, "LATE_COMMIT_SECONDS", 0.0)
    async with open_scene(tmp_path, "own") as scene:
        await scene.shop.send(["lost"])
        scene.shop.lose("lost")
        await scene.back_up("outbox_sent")

        await scene.empty("outbox_sent", "history_progress")
        await scene.round()
        await scene.fill("outbox_sent")
        assert (await scene.round()).missing == 1


@pytest.mark.full
async def test_the_messages_of_many_rounds_are_repaired_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_scene(tmp_path, repair=True) as scene:
        await scene.deliver("kept")
        await scene.back_up()
        for message_id in "abcd":
            await scene.deliver(message_id)
            await scene.verify()

        await scene.fill()
        monkeypatch.setattr(rounds.Round, "_has_time", property(lambda current: not current._checked))
        for _ in range(2):
            await scene.round()

        assert await scene.repaired() == [*"abcd"]


@pytest.mark.full
async def test_unlisted_retries_do_not_prevent_the_repair_of_a_known_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = BacklogReader.read

    async def read_like_rabbitmq(reader: BacklogReader, groups: Any) -> Any:
        backlogs: Any = await read(reader, groups)
        return {key: replace(backlog, pending_ids=frozenset(), unlisted_retries=9) for key, backlog in backlogs.items()}

    monkeypatch.setattr(BacklogReader, "read", read_like_rabbitmq)
    monkeypatch.setattr(BacklogReader, "can_scan", lambda reader, topic: False)

    async with open_scene(tmp_path, repair=True) as scene:
        await scene.shop.send(["retried"])
        statuses = [await scene.round() for _ in range(2)]
        assert (statuses[-1].unknown, await scene.repaired()) == (1, [])

        await scene.billing.work()
        await scene.back_up()
        await scene.deliver("lost")
        await scene.verify()
        await scene.fill()
        for _ in range(6):
            await scene.round()

        assert await scene.repaired() == ["lost"] * 3  # each copy is unlisted too
        await scene.billing.work()
        await scene.verify()


@pytest.mark.full
async def test_the_newest_messages_are_repaired_before_all_are_checked_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_scene(tmp_path, repair=True) as scene:
        for message_id in [*"abcdef", "lost"]:
            await scene.back_up()
            await scene.deliver(message_id)
            await scene.verify()

        await scene.fill()
        monkeypatch.setattr(rounds, "RECHECK", rounds.Budget("recheck", "open", 0, 0))
        monkeypatch.setattr("reliamq.history.reconciliation.continuous.restores.MERGED_ROWS", 1)
        monkeypatch.setattr(rounds.Round, "_has_time", property(lambda current: len(current._checked) < 2))
        statuses = [await scene.round() for _ in range(3)]

        assert (statuses[0].missing, await scene.repaired()) == (1, ["lost"])
        assert await scene.doubts(statuses[-1], "a")


@pytest.mark.full
async def test_duplicates_and_a_shorter_window_neither_look_like_a_restore_nor_hide_one(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ids = [str(number) for number in range(30)]
    async with open_scene(tmp_path) as scene:
        await scene.deliver(*ids)
        await scene.verify()

        # Deliver all again, to an inbox that has them
        await scene.back_up()
        await scene.empty("processed")
        await scene.checker.app.reconcile(repair=True)
        await scene.fill()

        scene.billing = Service(tmp_path, "billing", worker={"processed_window": "10d"}).handle("billing")
        await scene.deliver("kept")
        await scene.back_up()
        await scene.deliver("lost")
        await scene.verify()
        assert "has lost data" not in caplog.text

        await scene.fill()
        assert (await scene.round()).missing == 1


@pytest.mark.full
@pytest.mark.parametrize("access", ["database", "url", "own"])
async def test_pg_restore_under_a_running_relay(
    tmp_path: Path, postgresql_url: str, access: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def run(program: str, *arguments: str) -> None:
        command = [str(postgresql_18() / program), f"--dbname={postgresql_url}", *arguments]
        result = await anyio.run_process(command, cwd=tmp_path, check=False)
        assert result.returncode == 0, result.stderr.decode()

    async with open_scene(tmp_path, access, repair=True, every=0.2, database=postgresql_url) as scene:
        await scene.deliver("kept")
        await scene.shop.send(["lost"])
        await scene.round()
        await run("pg_dump", "--format=custom", "--file=dump")
        await scene.billing.work()

        async def is_verified() -> bool:
            status = await scene.checker.app.reconciliation_status()
            return bool(status and status.verified_until and status.verified_until.timestamp() > handled_at)

        async with scene.checker.running(scene.checker.app.run_relay):
            handled_at = time.time()
            await eventually(is_verified)

            await run("pg_restore", "--clean", "--section=pre-data", "--single-transaction", "dump")
            await eventually(lambda: "a restore is unfinished" in caplog.text)
            await run("pg_restore", "--section=data", "dump")
            if access != "own":
                result = await scene.checker.app.reconcile(repair=True)
                assert counts_of(result) == {"unknown": 2}
                assert "there is no primary key on" in reasons_of(result)
                assert not await is_verified()
            await run("pg_restore", "--section=post-data", "dump")

            assert await eventually(scene.repaired) == ["lost"]
            await scene.billing.work()
            await eventually(is_verified)

    assert [message_id for _, message_id in scene.billing.effects] == ["kept", "lost", "lost"]
