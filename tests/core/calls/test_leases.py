"""The lease of `call=` excludes other workers, and a worker that has lost it commits nothing (I6)."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4

import anyio
import pytest

from reliamq import Backoff, FencingToken, IdempotencyKey, Settings, outbox
from reliamq.idempotency import LeaseGuard, MemoryLeaseStore
from reliamq.settings import OutboxSettings, WorkerSettings
from reliamq.spi import EffectBusy, LeaseGrant, LeaseLost, ProcessedId, StoreUnavailable
from reliamq.stores.leases import open_lease_store
from reliamq.topics import type_name
from tests.core.calls.payments import (
    Charge,
    Payments,
    Provider,
    Receipt,
    charge_card,
    local_settings,
)
from tests.support.databases import MYSQL, database_url
from tests.support.tenants import sql
from tests.support.tiers import full
from tests.support.virtual_time import ThreadEvent
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
LONG = timedelta(minutes=5)
IDENTITY = ProcessedId("charges", "payments", type_name(Charge), "charge-1")
BROKEN_INBOX = "CREATE TRIGGER broken BEFORE INSERT ON reliamq_processed BEGIN SELECT * FROM no_such_table; END"
REDIS = pytest.param("redis", marks=[pytest.mark.xdist_group("redis"), pytest.mark.full])


class ScriptedLeases(MemoryLeaseStore):
    """Leases that expire only when a test says so. `on_extend` may raise, or return False to refuse a renewal."""

    def __init__(self) -> None:
        super().__init__(clock=lambda: 0.0)
        self.on_extend: Callable[[], bool] = lambda: True

    async def extend(self, grant: LeaseGrant, *, lease: timedelta) -> bool:
        return self.on_extend() and await super().extend(grant, lease=lease)

    async def is_free(self) -> bool:
        grant = await self.acquire(IDENTITY, lease=LONG)
        if isinstance(grant, LeaseGrant):
            await self.abandon(grant)
        return isinstance(grant, LeaseGrant)


@pytest.fixture(params=["sqlite", *full("psycopg"), MYSQL, REDIS])
def settings(request: pytest.FixtureRequest, tmp_path: Path) -> Settings:
    """Settings for each kind of lease store. The lease is long, so that no renewal races with a test."""
    worker = WorkerSettings(lease=LONG)
    if request.param == "redis":
        return local_settings(tmp_path, worker=worker, leases=request.getfixturevalue("redis").url)
    return local_settings(tmp_path, worker=worker, database=database_url(request, request.param, tmp_path))


@pytest.mark.full
async def test_a_worker_whose_lease_was_taken_during_the_call_commits_nothing(settings: Settings) -> None:
    payments = Payments(settings)
    attempts = payments.record_attempts()
    identity = ProcessedId("charges", "payments", type_name(Charge), str(uuid4()))  # Redis outlives the test

    async def lose_the_lease(provider: Provider, key: IdempotencyKey, token: FencingToken) -> Receipt:
        async with open_lease_store(settings) as leases:
            await leases.abandon(LeaseGrant(identity, token.value, 0))
            assert isinstance(await leases.acquire(identity, lease=LONG), LeaseGrant)
        return provider.charge(key)

    payments.register(lose_the_lease)

    async with payments.working():
        await payments.charges.publish(Charge(), id=identity.message_id)
        await eventually(lambda: len(attempts) >= 2)

    assert [type(error) for error in attempts[:2]] == [LeaseLost, EffectBusy]
    assert len(payments.provider.keys) == 1
    for table in ("receipts", "reliamq_processed", "reliamq_outbox"):
        assert await sql(str(settings.database), f"SELECT count(*) FROM {table}") == [0]


@pytest.mark.full
async def test_a_second_worker_makes_no_call_while_the_first_one_runs_or_after_its_commit(settings: Settings) -> None:
    """The workers have brokers of their own, so that both get the message at once."""
    first, second = [Payments(settings.model_copy(update={"broker": f"memory://{uuid4()}"})) for _ in range(2)]
    first_attempts = first.record_attempts()
    second_attempts = second.record_attempts()
    message_id = str(uuid4())

    async def wait_for_the_second_worker(provider: Provider, key: IdempotencyKey) -> Receipt:
        await second.charges.publish(Charge(), id=message_id)
        await eventually(lambda: second_attempts)
        return provider.charge(key)

    first.register(wait_for_the_second_worker)
    second.register(charge_card)

    async with first.working(), second.working():
        await first.charges.publish(Charge(), id=message_id)
        await eventually(lambda: first_attempts)
        assert isinstance(second_attempts[0], EffectBusy)

    third = Payments(settings.model_copy(update={"broker": f"memory://{uuid4()}"}))
    third_attempts = third.record_attempts()
    third.register(charge_card)

    async with third.working():
        await third.charges.publish(Charge(), id=message_id)
        await eventually(lambda: third_attempts)

        assert await third.stored() == ["request 1"]
    assert first_attempts == third_attempts == [None]
    assert second.provider.keys == third.provider.keys == []


@pytest.mark.usefixtures("virtual_time")
async def test_of_two_workers_that_both_believe_they_hold_the_lease_one_result_commits(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Each worker has its own lease store, as after a failover of Redis."""
    slow, fast = [Payments(local_settings(tmp_path), lease_store=MemoryLeaseStore()) for _ in range(2)]
    attempts = slow.record_attempts()

    async def let_the_other_worker_win(provider: Provider, key: IdempotencyKey) -> Receipt:
        provider.charge(key)
        await fast.charges.publish(Charge(), id="charge-1")
        await fast.until_stored(1)
        return Receipt("too late")

    slow.register(let_the_other_worker_win)
    fast.register(charge_card)

    async with slow.working(), fast.working():
        await slow.charges.publish(Charge(), id="charge-1")
        await eventually(lambda: attempts)

        assert await slow.stored() == ["request 1"]

    assert attempts == [None]
    assert slow.provider.keys == fast.provider.keys
    assert await sql(str(slow.app.settings.database), "SELECT count(*) FROM reliamq_outbox") == [1]
    assert "another worker has committed its result first" in caplog.text


@pytest.mark.usefixtures("virtual_time")
async def test_the_call_is_cancelled_when_a_renewal_is_refused(tmp_path: Path) -> None:
    leases = ScriptedLeases()
    payments = Payments(local_settings(tmp_path), lease_store=leases)
    cancelled = []

    async def hang() -> Receipt:
        leases.on_extend = lambda: False
        try:
            await anyio.sleep_forever()
        finally:
            cancelled.append(True)
        raise AssertionError

    payments.register(hang, retry=Backoff(first=LONG))
    attempts = payments.record_attempts()

    async with payments.working():
        await payments.charges.publish(Charge(), id="charge-1")
        await eventually(lambda: attempts)

        assert isinstance(attempts[0], LeaseLost)
        assert cancelled
        assert await payments.stored() == []


@pytest.mark.usefixtures("virtual_time")
async def test_a_slow_round_of_renewals_does_not_revive_a_lease_that_was_released_meanwhile() -> None:
    other = ProcessedId("charges", "payments", "other", "other")
    is_renewing = anyio.Event()
    is_released = anyio.Event()
    renewals: list[ProcessedId] = []

    class SlowLeases(ScriptedLeases):
        async def extend(self, grant: LeaseGrant, *, lease: timedelta) -> bool:
            if grant.identity == other and IDENTITY in renewals:  # from now on, each round includes both leases
                is_renewing.set()
                await is_released.wait()
            renewals.append(grant.identity)
            return await super().extend(grant, lease=lease)

    async def wait_for_two_more_rounds(_: object) -> None:
        await is_released.wait()
        count = renewals.count(other)
        await eventually(lambda: renewals.count(other) >= count + 2)

    async def fail_during_a_round(_: object) -> None:
        await is_renewing.wait()
        raise ConnectionError

    leases = SlowLeases()
    async with LeaseGuard(leases, lease=WorkerSettings().lease) as guard, anyio.create_task_group() as tasks:
        tasks.start_soon(guard.apply, other, wait_for_two_more_rounds)
        await eventually(lambda: renewals)

        with pytest.raises(ConnectionError):
            await guard.apply(IDENTITY, fail_during_a_round)
        is_released.set()

    assert await leases.is_free()


def fail(times: float) -> Callable[[], bool]:
    """Return a function that raises as an unreachable store does, the first `times` times."""
    failures = []

    def answer() -> bool:
        if len(failures) < times:
            failures.append(True)
            raise StoreUnavailable("redis://leases", "connection refused")
        return True

    return answer


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_a_short_outage_of_the_lease_store_does_not_repeat_the_call(tmp_path: Path) -> None:
    leases = ScriptedLeases()
    leases.on_extend = fail(2)
    payments = Payments(local_settings(tmp_path), lease_store=leases)
    payments.register(charge_card)

    async with payments.working():
        await payments.charges.publish(Charge())

        assert await payments.until_stored(1) == ["request 1"]


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_nothing_commits_while_the_store_cannot_confirm_the_lease_and_no_attempt_counts(tmp_path: Path) -> None:
    leases = ScriptedLeases()
    leases.on_extend = fail(float("inf"))
    payments = Payments(local_settings(tmp_path), lease_store=leases)
    payments.register(charge_card)
    attempts = payments.record_attempts()

    async with payments.working():
        await payments.charges.publish(Charge())
        await eventually(lambda: attempts)

        assert isinstance(attempts[0], EffectBusy)
        assert "cannot confirm the lease" in str(attempts[0])
        assert await payments.stored() == []


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_no_call_is_made_while_the_database_could_not_store_its_result(tmp_path: Path) -> None:
    settings = local_settings(tmp_path)
    payments = Payments(settings, lease_store=MemoryLeaseStore())
    payments.register(charge_card)
    attempts = payments.record_attempts()

    async with payments.working():
        await payments.charges.publish(Charge(number=1))
        await eventually(lambda: attempts)
        await sql(str(settings.database), BROKEN_INBOX)
        await payments.charges.publish(Charge(number=2))
        await eventually(lambda: len(attempts) == 2)

    assert isinstance(attempts[1], EffectBusy)
    assert len(payments.provider.keys) == 1


@pytest.mark.usefixtures("virtual_time")
async def test_a_thread_that_outlives_its_attempt_keeps_the_lease_and_its_result_is_discarded(tmp_path: Path) -> None:
    leases = ScriptedLeases()
    payments = Payments(local_settings(tmp_path), lease_store=leases)
    may_return = ThreadEvent()
    starts: list[None] = []

    def hang_once(provider: Provider, key: IdempotencyKey) -> Receipt:
        receipt = provider.charge(key)
        may_return.wait()
        return receipt

    @payments.app.middleware
    async def count(_: object, call_next: Any) -> None:
        starts.append(None)
        await call_next()

    payments.register(hang_once, timeout=timedelta(seconds=0.5))

    async with payments.working():
        await payments.charges.publish(Charge(), id="charge-1")
        await eventually(lambda: len(starts) >= 2 and payments.provider.keys)
        assert not await leases.is_free()
        assert len(payments.provider.keys) == 1

        may_return.set()
        assert await payments.until_stored(1) != ["request 1"]

    assert len(set(payments.provider.keys)) == 1
    assert await leases.is_free()


@pytest.mark.usefixtures("virtual_time")
async def test_a_shutdown_cancels_the_call_after_the_grace_period_and_releases_the_lease(tmp_path: Path) -> None:
    leases = ScriptedLeases()
    settings = local_settings(tmp_path, worker=WorkerSettings(stop_deadline=timedelta(0)))
    payments = Payments(settings, lease_store=leases)

    async def hang(provider: Provider, key: IdempotencyKey) -> Receipt:
        provider.charge(key)
        await anyio.sleep_forever()
        raise AssertionError

    payments.register(hang)

    async with payments.working():
        await payments.charges.publish(Charge(), id="charge-1")
        await eventually(lambda: payments.provider.keys)
        assert not await leases.is_free()

    assert await leases.is_free()
    assert await sql(str(settings.database), "SELECT count(*) FROM reliamq_processed") == [0]


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_a_message_that_the_former_lease_handler_has_completed_is_skipped(tmp_path: Path) -> None:
    former = Payments(local_settings(tmp_path))
    current = Payments(local_settings(tmp_path))
    former.app.handler(former.charges, group="payments", effects="lease")(charge_card)
    current.register(charge_card)

    for payments in (former, current):
        attempts = payments.record_attempts()
        async with payments.working():
            await payments.charges.publish(Charge(), id="charge-1")
            await eventually(attempts.__len__)
        assert attempts == [None]

    assert (len(former.provider.keys), len(current.provider.keys)) == (1, 0)


@pytest.mark.full
@pytest.mark.usefixtures("_unhurried_history")
async def test_reconciliation_finds_and_repairs_a_result_that_the_database_has_lost(tmp_path: Path) -> None:
    """The lease store survives the restore, and must not hide the loss."""
    settings = local_settings(
        tmp_path, broker=f"embedded:///{tmp_path}/broker.db", outbox=OutboxSettings(keep=timedelta(days=1))
    )
    payments = Payments(settings, lease_store=MemoryLeaseStore())
    payments.register(charge_card)
    app = payments.app

    async def until_reconciled(*, handled: int, missing: int) -> None:
        async def has_totals() -> bool:
            groups = [totals for totals in (await app.reconcile()).groups if totals.group == "payments"]
            return [(totals.handled, totals.missing) for totals in groups] == [(handled, missing)]

        await eventually(has_totals)

    stop = anyio.Event()
    async with payments.working(), anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_relay, stop)
        async with app.transaction() as session:
            outbox.add(session, payments.charges, Charge())
        await until_reconciled(handled=1, missing=0)

        await sql(str(settings.database), "DELETE FROM reliamq_processed", "DELETE FROM receipts")
        await until_reconciled(handled=0, missing=1)
        await app.reconcile(repair=True)

        assert await payments.until_stored(1) == ["request 2"]
        assert len(set(payments.provider.keys)) == 1
        stop.set()
