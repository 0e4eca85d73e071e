"""With `reconcile.every`, workers and relays verify delivery in the background."""

from __future__ import annotations

import asyncio
import json
import logging
import random
import time
import uuid
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import ConfigurationError, Reliamq, Settings, Tenant, outbox
from reliamq.brokers.backlog import BacklogReader
from reliamq.history.reconciliation.continuous import rounds
from reliamq.history.reconciliation.continuous.progress import MAX_SEGMENTS, ReconciliationProgress, Segment
from reliamq.history.reconciliation.reconciler import Reconciler
from reliamq.history.results import ReconciliationStatus
from reliamq.history.tracking import observation, tracker
from reliamq.runtime.tasks import background_tasks
from reliamq.telemetry import names
from reliamq.telemetry.registry import metrics_registry
from tests.support.databases import KINDS, database_url
from tests.support.jobs import run_job
from tests.support.outbox import running
from tests.support.tenants import Order, sql
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]
EVERY = timedelta(milliseconds=100)


@pytest.fixture(autouse=True)
def _without_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rounds, "DELAY_SECONDS", 0.0)
    monkeypatch.setattr(rounds, "OVERHEAD_ROWS", 0)


@pytest.fixture
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return database_url(request, getattr(request, "param", "sqlite"), tmp_path)


@pytest.fixture
def broker() -> str:
    return f"memory://{uuid.uuid4()}"


class Service:
    """An application that publishes orders, and possibly runs the group `books`."""

    def __init__(
        self,
        url: str,
        broker: str,
        *,
        has_handler: bool = True,
        every: timedelta = EVERY,
        repair: bool = False,
        tenants: Sequence[Tenant] | None = None,
        **options: Any,
    ) -> None:
        options |= {"outbox": {"keep": "1h"}, "reconcile": {"every": every, "repair": repair}}
        settings = Settings(broker=broker, database=url, **options)
        self.app = Reliamq(settings, tenants=None if tenants is None else lambda: tenants)
        self.orders = self.app.topic("orders", Order, key=lambda order: order.account, groups=["books"])
        self.handled: list[int] = []

        async def book(order: Order, session: AsyncSession) -> None:
            self.handled.append(order.number)

        if has_handler:
            self.app.handler(self.orders, group="books", effects="transaction")(book)

    async def add(self, *numbers: int, tenant: str | None = None) -> None:
        async with self.app.transaction(tenant=tenant) as session:
            outbox.add_all(session, self.orders, [Order(number=number) for number in numbers])

    async def lose(self, *numbers: int, tenant: str | None = None) -> None:
        """Add orders, and record them as sent without giving them to the broker. No relay may be running."""
        await self.add(*numbers, tenant=tenant)
        async with self.app.outbox_store(tenant=tenant) as store:
            rows = await store.claim("lossy", limit=len(numbers), lease=timedelta(minutes=1))
            await store.settle("lossy", confirmed=rows, rejected=[])

    async def wait_for_status(self, condition: Callable[[ReconciliationStatus], object]) -> ReconciliationStatus:
        async def matching_status() -> ReconciliationStatus | None:
            status = await self.app.reconciliation_status()
            return status if status is not None and condition(status) else None

        return await eventually(matching_status)

    async def wait_until_verified(self) -> ReconciliationStatus:
        """Wait until everything that has been sent so far is verified."""
        now = datetime.now(UTC)
        return await self.wait_for_status(lambda status: status.verified_until and status.verified_until > now)


@pytest.mark.full
@pytest.mark.parametrize("url", KINDS, indirect=True)
async def test_a_loss_is_counted_and_holds_back_the_verified_time_until_it_is_repaired(
    url: str, broker: str, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Service(url, broker)
    assert await shop.app.reconciliation_status() is None

    async with shop.app, running(shop.app.run_worker):
        await shop.lose(1, 2)
        lost_at = datetime.now(UTC)
        await shop.wait_for_status(lambda status: status.missing == 2)

        async with running(shop.app.run_relay):
            await shop.add(3)
            await eventually(lambda: shop.handled)
            handled_at = datetime.now(UTC)
            status = await shop.wait_for_status(lambda status: status.checked_at > handled_at + 3 * EVERY)
        assert (status.missing, status.unknown, shop.handled) == (2, 0, [3])
        assert status.verified_until is not None
        assert status.verified_until < lost_at

        await shop.app.reconcile(repair=True)
        assert (await shop.wait_until_verified()).missing == 0

    assert shop.handled == [3, 1, 2]
    assert "topic 'orders', group 'books': 2 sent messages are missing" in caplog.text


@pytest.mark.full
async def test_a_repair_republishes_each_message_once_and_in_order(
    url: str, broker: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rounds, "SEGMENT_ROWS", 2)
    shop = Service(url, broker, repair=True)

    async with shop.app:
        for number in range(0, 12, 2):
            await shop.lose(number, number + 1)
        async with running(shop.app.run_worker):
            status = await shop.wait_until_verified()

    assert (status.missing, shop.handled) == (0, list(range(12)))
    assert await sql(url, "SELECT count(*) FROM reliamq_history_event WHERE event = 'repaired'") == [12]


@pytest.mark.full
async def test_a_relay_alone_notices_and_repairs_the_restore_of_another_services_database(
    url: str, broker: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(rounds, "SWEEP", rounds.Budget("sweep", "verified", 0, 0))
    billing_url = f"sqlite:///{tmp_path}/billing.db"
    billing = Service(billing_url, broker, every=timedelta(0))
    shop = Service(url, broker, has_handler=False, repair=True, services={"billing": {"database": billing_url}})

    async with billing.app, shop.app, running(billing.app.run_worker, shop.app.run_relay):
        await shop.add(1, 2, 3)
        await eventually(lambda: len(billing.handled) == 3)
        await shop.wait_until_verified()

        newest = "SELECT message_id FROM reliamq_processed ORDER BY expires_at DESC, rowid DESC LIMIT 2"
        await sql(billing_url, f"DELETE FROM reliamq_processed WHERE message_id IN ({newest})")
        await eventually(lambda: len(billing.handled) == 5)
        assert (await shop.wait_until_verified()).missing == 0

    assert billing.handled == [1, 2, 3, 2, 3]
    assert "the database of service 'billing' has lost data" in caplog.text


@pytest.mark.full
async def test_verified_messages_are_eventually_checked_again(url: str, broker: str) -> None:
    shop = Service(url, broker)

    async with shop.app, running(shop.app.run_worker, shop.app.run_relay):
        await shop.add(1)
        await eventually(lambda: shop.handled)
        await shop.wait_until_verified()

        await sql(url, "DELETE FROM reliamq_processed")
        assert (await shop.wait_for_status(lambda status: status.missing)).missing == 1


@pytest.mark.full
async def test_a_sent_row_that_is_committed_late_is_not_left_out(
    url: str, broker: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rounds, "SWEEP", rounds.Budget("sweep", "verified", 0, 0))
    shop = Service(url, broker)

    async with shop.app:
        await shop.lose(1)
        await sql(
            url, "CREATE TABLE uncommitted AS SELECT * FROM reliamq_outbox_sent", "DELETE FROM reliamq_outbox_sent"
        )
        async with running(shop.app.run_worker):
            await shop.wait_until_verified()

            await sql(url, "INSERT INTO reliamq_outbox_sent SELECT * FROM uncommitted")
            assert (await shop.wait_for_status(lambda status: status.missing)).missing == 1


@pytest.mark.full
async def test_one_process_checks_at_a_time_and_a_missing_message_causes_no_rescan(
    url: str, broker: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rounds, "SEGMENT_ROWS", 1)
    monkeypatch.setattr(rounds, "SWEEP", rounds.Budget("sweep", "verified", 0, 0))
    check = Reconciler.check
    active: list[Reconciler] = []
    overlaps: list[int] = []
    sizes: list[int] = []
    may_finish = asyncio.Event()
    may_finish.set()

    async def observed_check(reconciler: Reconciler, *arguments: Any) -> None:
        active.append(reconciler)
        overlaps.append(len(active))
        try:
            await asyncio.sleep(EVERY.total_seconds())
            await check(reconciler, *arguments)
            sizes.append(sum(totals.sent for totals in reconciler.result().groups))
            await may_finish.wait()
        finally:
            active.remove(reconciler)

    monkeypatch.setattr(Reconciler, "check", observed_check)
    first = Service(url, broker)
    second = Service(url, broker)

    async with first.app, second.app:
        await first.lose(0)
        async with running(first.app.run_worker, second.app.run_relay):
            await first.wait_for_status(lambda status: status.missing)

            # Hold a round until the sent rows are committed, because a late commit does cause a rescan
            may_finish.clear()
            await eventually(lambda: active)
            await first.add(*range(1, 21))
            await eventually(lambda: sql(url, "SELECT count(*) FROM reliamq_outbox_sent HAVING count(*) = 21"))
            may_finish.set()

            await eventually(lambda: len(first.handled) == 20 and sizes[-5:] == [1] * 5 and max(sizes) > 1)

    assert set(overlaps) == {1}


@pytest.mark.full
async def test_messages_are_not_verified_while_their_service_is_unreadable(
    url: str, broker: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    billing_url = f"sqlite:///{tmp_path}/billing.db"
    billing = Service(billing_url, broker, every=timedelta(0))
    shop = Service(url, broker, has_handler=False, services={"billing": {"database": billing_url}})

    async with billing.app, shop.app:
        await sql(billing_url, "ALTER TABLE reliamq_history_group RENAME COLUMN evidence TO broken")
        async with running(shop.app.run_relay, billing.app.run_worker):
            await shop.add(1)
            await eventually(lambda: billing.handled)
            unreadable = await shop.wait_for_status(lambda status: status.unknown)

            await sql(billing_url, "ALTER TABLE reliamq_history_group RENAME COLUMN broken TO evidence")
            verified = await shop.wait_until_verified()

    (sent_at,) = await sql(url, "SELECT sent_at FROM reliamq_outbox_sent")  # it may be later than the handler call
    assert (unreadable.missing, verified.missing, verified.unknown) == (0, 0, 0)
    assert unreadable.verified_until is not None
    assert unreadable.verified_until <= datetime.fromtimestamp(sent_at, UTC)
    assert "reconciliation is incomplete: the database of service 'billing' cannot be read" in caplog.text


@pytest.mark.full
async def test_each_tenant_has_its_own_gauges_and_a_broken_one_does_not_stop_the_others(
    url: str, broker: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metrics_registry, "enabled", True)
    tenants = [
        Tenant("acme", database=f"sqlite:///{tmp_path}/no/such/folder.db"),
        Tenant("bolt", database=f"sqlite:///{tmp_path}/bolt.db"),
        Tenant("cogs", database=f"sqlite:///{tmp_path}/cogs.db"),
    ]
    shop = Service(url, broker, tenants=tenants)

    def gauges(metric: names.Metric) -> dict[str, float]:
        series = metrics_registry.read().items()
        return {labels[0][1]: values[0] for (name, labels), values in series if name == metric.name}

    async def shows_the_loss() -> bool:
        await run_job(shop.app, "reconciliation-gauges")
        return gauges(names.MISSING) == {"bolt": 1, "cogs": 0}

    async with shop.app, background_tasks(shop.app.watch()), running(shop.app.run_worker):
        await shop.lose(1, tenant="bolt")
        await eventually(shows_the_loss)
        assert gauges(names.LAST_CHECK)["acme"] == 0 < gauges(names.LAST_CHECK)["bolt"] <= time.time()

        with pytest.raises(ConfigurationError, match="there is no folder"):
            await shop.app.reconciliation_status()
        del tenants[0]
        assert (await shop.wait_for_status(lambda status: status.verified_until)).missing == 1

    assert gauges(names.MISSING) == {}


@pytest.mark.full
async def test_a_missing_message_whose_row_expires_is_logged(
    url: str, broker: str, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Service(url, broker)
    long_ago = time.time() - 7200
    state = ReconciliationProgress(
        long_ago, [Segment(long_ago - 1, long_ago, size=3, missing=3, open_since=long_ago - 1)]
    ).to_json()

    async with shop.app:
        row = f"'reconciliation/progress', '{state}', 0".replace(":", "\\:")
        await sql(url, f"INSERT INTO reliamq_history_progress VALUES ({row})")
        async with running(shop.app.run_worker):
            assert (await shop.wait_until_verified()).missing == 0

    (record,) = [record for record in caplog.records if record.name == "reliamq.history"]
    assert record.levelno == logging.WARNING
    assert "have expired before they were verified, including 3 missing messages" in record.getMessage()


@pytest.mark.full
@pytest.mark.parametrize("seed", range(5))
def test_merged_segments_never_verify_an_unknown_message_and_keep_the_released_format(seed: int) -> None:
    generator = random.Random(seed)
    progress = ReconciliationProgress(0.0)
    unverified = []
    for start in range(MAX_SEGMENTS + 50):
        unknown = int(generator.random() < 0.02)
        open_since = start + 0.5 if generator.random() < 0.02 else None
        if unknown or open_since:
            unverified.append(start + 0.5)
        progress.append(Segment(start, start + 1, generator.randint(1, 100), 0, unknown, open_since))
        progress.compact()
        assert progress.verified_until <= min(unverified, default=start + 1)

    # Version 0.2 fails on any further key or field
    stored = json.loads(progress.to_json())
    assert stored.keys() == {"version", "checked_until", "segments", "cursors", "cycle_ends", "debts", "witnesses"}
    assert (stored["version"], len(stored["segments"][0])) == (1, 8)


@pytest.mark.full
def test_the_state_stays_small_and_keeps_its_totals() -> None:
    start = time.time()
    progress = ReconciliationProgress(start)
    for number in range(1000):
        since = progress.checked_until
        is_lost = number % 7 == 3
        unknown = 2 if number >= 500 else 0
        progress.append(Segment(since, since + 1.001, 10**9, int(is_lost), unknown, since if is_lost else None))
        progress.compact()

    assert (len(progress.segments), progress.missing, progress.unknown) == (MAX_SEGMENTS, 143, 1000)
    assert progress.verified_until == pytest.approx(start + 3.003, abs=0.001)
    assert len(progress.to_json()) < 32_000
    assert ReconciliationProgress.from_json(progress.to_json()) == progress


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"reconcile": {"every": "1m"}}, "sent rows are not kept, so there is nothing to reconcile; set outbox.keep"),
        ({"reconcile": {"every": "1h"}, "outbox": {"keep": "1h"}}, "could expire between two checks; .*3h"),
        ({"reconcile": {"every": "1m"}, "database": None}, "reconcile.every needs a database"),
        ({"history": {"keep": "1h"}, "database": None}, "history.keep needs a database"),
    ],
)
async def test_settings_that_cannot_work_are_refused_at_startup(
    url: str, broker: str, options: dict[str, Any], error: str
) -> None:
    with pytest.raises(ConfigurationError, match=error):
        async with Reliamq(Settings(**{"broker": broker, "database": url, **options})):
            pass


@pytest.mark.full
async def test_a_slow_broker_does_not_limit_a_round_to_one_segment(
    url: str, broker: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    delays: list[float] = []
    read = BacklogReader.read

    async def read_slowly(reader: BacklogReader, groups: Any) -> Any:
        delays.append(3600)
        return await read(reader, groups)

    for module in (observation, tracker):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + sum(delays)))
    monkeypatch.setattr(BacklogReader, "read", read_slowly)
    monkeypatch.setattr(rounds, "SEGMENT_ROWS", 1)

    shop = Service(url, broker, every=timedelta(minutes=10))
    async with shop.app:
        async with running(shop.app.run_worker):
            await shop.wait_for_status(lambda status: True)
        await sql(url, "DELETE FROM reliamq_history_progress")
        for number in range(8):
            await shop.lose(number)

        async with running(shop.app.run_worker):
            status = await shop.wait_for_status(lambda status: True)

    assert status.missing == 8
