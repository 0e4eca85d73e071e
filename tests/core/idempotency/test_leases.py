"""Effects outside a database: leases, fencing tokens, renewal, take-over; and locks by name (I3, I4)."""

from __future__ import annotations

import signal
import threading
import time
import uuid
from collections.abc import AsyncIterator
from datetime import timedelta
from typing import Any

import anyio
import anyio.from_thread
import pytest
from sqlalchemy import update
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.backends import open_leases
from reliamq.handlers.repeatable import RepeatableGuard
from reliamq.idempotency import LeaseGuard, MemoryLeaseStore, SqlLeaseStore, SqlLock
from reliamq.idempotency.tables import lease as lease_table, lock as lock_table
from reliamq.parts.holding import held
from reliamq.spi import (
    DistributedLock,
    EffectBusy,
    FencingToken,
    IdempotencyStore,
    LeaseGrant,
    LeaseLost,
    LeaseState,
    ProcessedId,
    StoreUnavailable,
)
from reliamq_redis.catalog.names import lease_of, lock_of
from reliamq_redis.leases.lock import RedisLock
from reliamq_redis.leases.store import RedisLeaseStore
from tests.support.databases import MYSQL, database_url
from tests.support.tiers import full
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

from .conftest import LateThread, new_id
from .test_transaction import effect_process

pytestmark = pytest.mark.anyio
LONG = timedelta(seconds=30)
SHORT = timedelta(seconds=0.6)
NONE = timedelta(0)
KEEP = timedelta(days=1)


SQL = ["sqlite", "psycopg", pytest.param("asyncpg", marks=pytest.mark.soak), MYSQL]
REDIS = [
    pytest.param("redis", marks=pytest.mark.xdist_group("redis")),
    pytest.param("valkey", marks=[pytest.mark.xdist_group("valkey"), pytest.mark.soak]),
]


# For the logic of the guard, which is the same on every store.
servers_in_full = pytest.mark.parametrize(
    "store",
    [
        *("memory", "sqlite", *full("psycopg"), *SQL[2:]),
        *(pytest.param(*store.values, marks=[*store.marks, pytest.mark.full]) for store in REDIS),
    ],
    indirect=True,
)
in_virtual_time = pytest.mark.usefixtures("virtual_time")


@pytest.fixture(params=["memory", *SQL, *REDIS])
def store(request: pytest.FixtureRequest) -> IdempotencyStore:
    if request.param == "memory":
        return MemoryLeaseStore()
    if request.param in ("redis", "valkey"):
        found: RedisLeaseStore = request.getfixturevalue("redis_store")
        return found
    engine: AsyncEngine = request.getfixturevalue("engine")
    return SqlLeaseStore(engine)


@pytest.fixture
async def redis_store(store_url: str) -> AsyncIterator[RedisLeaseStore]:
    async with open_leases(store_url).idempotency_store(remember=KEEP) as store:
        assert isinstance(store, RedisLeaseStore)
        yield store


@pytest.fixture
def store_url(request: pytest.FixtureRequest) -> str:
    """The URL of the parametrized store."""
    chosen = request.node.callspec.params["store"]
    if chosen in ("redis", "valkey"):
        return str(request.getfixturevalue(chosen).url)
    return str(request.getfixturevalue("database"))


@pytest.fixture
def database(request: pytest.FixtureRequest, tmp_path: Any) -> str:
    """The database of the parametrized store."""
    return database_url(request, request.node.callspec.params["store"], tmp_path)


@pytest.fixture
def lock(store: IdempotencyStore) -> DistributedLock:
    """A distributed lock on the same server as the store."""
    if isinstance(store, RedisLeaseStore):
        return RedisLock(store._client)
    assert isinstance(store, SqlLeaseStore)
    return SqlLock(store._engine)


@pytest.fixture
def name() -> str:
    """An unused lock name."""
    return f"stock {uuid.uuid4()}"


@pytest.fixture
def memory() -> MemoryLeaseStore:
    return MemoryLeaseStore()


async def granted(store: IdempotencyStore, identity: ProcessedId, lease: timedelta = LONG) -> LeaseGrant:
    grant = await store.acquire(identity, lease=lease)
    assert isinstance(grant, LeaseGrant), grant
    return grant


# --- stores -----------------------------------------------------------------------------------------------------------


async def test_a_held_lease_is_busy_and_reports_its_remaining_time(store: IdempotencyStore) -> None:
    identity = new_id()
    first = await granted(store, identity)
    assert first.seconds == LONG.total_seconds()

    busy = await store.acquire(identity, lease=LONG)

    assert isinstance(busy, LeaseState)
    assert not busy.done
    assert 0 < busy.busy_seconds <= 30
    assert isinstance(await store.acquire(new_id(), lease=LONG), LeaseGrant)


async def test_a_completed_effect_keeps_its_result(store: IdempotencyStore) -> None:
    identity = new_id()
    grant = await granted(store, identity)

    assert await store.complete(grant, result=b"\x00receipt", keep=KEEP) is True

    assert await store.acquire(identity, lease=LONG) == LeaseState(done=True, result=b"\x00receipt")
    await store.complete(grant, result=b"again", keep=KEEP)
    assert await store.extend(grant, lease=LONG) is False
    await store.abandon(grant)
    assert await store.acquire(identity, lease=LONG) == LeaseState(done=True, result=b"\x00receipt")


@pytest.mark.parametrize("store", ["memory", *SQL], indirect=True)  # the Redis tests drop a real reply
async def test_completing_is_idempotent_for_the_holder(store: IdempotencyStore) -> None:
    """I3"""
    identity = new_id()
    late = await granted(store, identity, NONE)
    grant = await granted(store, identity)

    for _ in range(2):
        assert await store.complete(grant, result=b"receipt", keep=KEEP) is True
        assert await store.complete(late, result=b"late", keep=KEEP) is False

    assert await store.acquire(identity, lease=LONG) == LeaseState(done=True, result=b"receipt")


async def test_a_superseded_holder_cannot_extend_complete_or_abandon(store: IdempotencyStore) -> None:
    identity = new_id()
    late = await granted(store, identity, NONE)
    successor = await granted(store, identity)
    assert successor.token > late.token

    assert await store.extend(late, lease=LONG) is False
    assert await store.complete(late, result=b"late", keep=KEEP) is False
    await store.abandon(late)

    assert isinstance(await store.acquire(identity, lease=LONG), LeaseState)
    assert await store.complete(successor, result=b"heir", keep=KEEP) is True
    assert await store.acquire(identity, lease=LONG) == LeaseState(done=True, result=b"heir")


async def test_an_expired_lease_without_a_successor_can_be_extended_and_completed(store: IdempotencyStore) -> None:
    grant = await granted(store, new_id(), NONE)

    assert await store.extend(grant, lease=LONG) is True
    assert isinstance(await store.acquire(grant.identity, lease=LONG), LeaseState)

    assert await store.extend(grant, lease=NONE) is True
    assert await store.complete(grant, result=None, keep=KEEP) is True


@servers_in_full
async def test_an_abandoned_effect_starts_again_at_once_with_a_larger_token(store: IdempotencyStore) -> None:
    identity = new_id()
    tokens = []
    for _ in range(4):
        grant = await granted(store, identity)
        tokens.append(grant.token)
        await store.abandon(grant)

    assert tokens == sorted(set(tokens))


async def test_only_one_concurrent_request_is_granted(store: IdempotencyStore) -> None:
    identity = new_id()
    answers = []

    async def ask() -> None:
        answers.append(await store.acquire(identity, lease=LONG))

    async with anyio.create_task_group() as tasks:
        for _ in range(6):
            tasks.start_soon(ask)

    assert [isinstance(answer, LeaseGrant) for answer in answers].count(True) == 1
    assert not any(answer.done for answer in answers if isinstance(answer, LeaseState))


@pytest.mark.parametrize("store", ["memory", *SQL], indirect=True)  # Redis expires keys itself
async def test_cleanup_deletes_expired_entries_in_chunks(
    store: IdempotencyStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq.idempotency.cleaning.GRACE_SECONDS", -3600)  # as if the grace period had passed
    kept = new_id()
    await store.complete(await granted(store, kept), result=None, keep=KEEP)
    for _ in range(5):
        await store.complete(await granted(store, new_id()), result=None, keep=NONE)
    running = new_id()
    await granted(store, running)

    assert [await store.clean(limit=3) for _ in range(3)] == [3, 2, 0]

    assert await store.acquire(kept, lease=LONG) == LeaseState(done=True)
    assert isinstance(await store.acquire(running, lease=LONG), LeaseState)


@pytest.mark.parametrize("store", [*SQL, *REDIS], indirect=True)
async def test_leases_use_the_clock_of_the_store(store: IdempotencyStore, monkeypatch: pytest.MonkeyPatch) -> None:
    identity = new_id()
    await granted(store, identity)
    monkeypatch.setattr(time, "time", lambda: 4e9)  # 2096

    busy = await store.acquire(identity, lease=LONG)

    assert isinstance(busy, LeaseState)
    assert 0 < busy.busy_seconds <= 30


async def test_the_memory_store_deletes_an_uncompleted_entry_after_its_retention() -> None:
    now = 0.0
    store = MemoryLeaseStore(clock=lambda: now, remember=timedelta(days=1))
    identity = new_id()
    grant = await granted(store, identity)
    now = 20.0
    assert await store.extend(grant, lease=LONG) is True

    now += 86_400 + 29
    assert await store.clean(limit=10) == 0
    now += 1
    assert await store.clean(limit=10) == 1
    assert store._entries == {}
    assert store._expiring == []


# --- the guard --------------------------------------------------------------------------------------------------------


@servers_in_full
async def test_an_effect_under_a_lease_happens_once_and_gets_its_fencing_token(store: IdempotencyStore) -> None:
    identity = new_id()
    other = new_id()
    tokens = list[FencingToken]()

    async def effect(token: FencingToken) -> None:
        tokens.append(token)

    async with LeaseGuard(store, lease=LONG) as guard:
        assert await guard.apply(identity, effect) is True
        assert await guard.apply(identity, effect) is False
        assert await guard.apply_in_thread(identity, tokens.append) is False
        assert await guard.apply_in_thread(other, tokens.append) is True

    assert [token.name for token in tokens] == [f"topic/g/Order/{applied.message_id}" for applied in (identity, other)]


async def test_an_effect_that_is_in_progress_elsewhere_is_busy(memory: MemoryLeaseStore) -> None:
    identity = new_id()
    await granted(memory, identity)
    async with LeaseGuard(memory, lease=LONG) as guard:
        with pytest.raises(EffectBusy) as busy:
            await guard.apply(identity, anyio.sleep)
    assert timedelta(0) < busy.value.retry_after <= LONG


@servers_in_full
async def test_a_failed_effect_may_start_again_at_once(store: IdempotencyStore) -> None:
    identity = new_id()
    tokens = []

    async def fail_once(token: FencingToken) -> None:
        tokens.append(token.value)
        if len(tokens) == 1:
            raise ValueError("no")

    async with LeaseGuard(store, lease=LONG) as guard:
        with pytest.raises(ValueError, match="no"):
            await guard.apply(identity, fail_once)
        assert await guard.apply(identity, fail_once) is True

    assert len(tokens) == 2
    assert tokens[1] > tokens[0] > 0


@servers_in_full
async def test_a_cancelled_effect_releases_its_lease(store: IdempotencyStore) -> None:
    identity = new_id()

    async def hang(_: Any) -> None:
        scope.cancel()
        await anyio.sleep_forever()

    async with LeaseGuard(store, lease=LONG) as guard:
        with anyio.CancelScope() as scope:
            await guard.apply(identity, hang)
        assert isinstance(await store.acquire(identity, lease=LONG), LeaseGrant)


async def test_a_cancelled_thread_keeps_its_lease_while_it_runs(memory: MemoryLeaseStore) -> None:
    identity = new_id()
    release = threading.Event()
    started = anyio.Event()

    def work(_: Any) -> None:
        anyio.from_thread.run_sync(started.set)
        release.wait(TIMEOUT_SECONDS)

    async with LeaseGuard(memory, lease=LONG) as guard:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(guard.apply_in_thread, identity, work)
            await started.wait()
            tasks.cancel_scope.cancel()
        state = await memory.acquire(identity, lease=LONG)
        release.set()

    assert isinstance(state, LeaseState)


async def test_an_effect_that_was_cancelled_while_it_waited_for_a_thread_can_start_elsewhere_at_once(
    memory: MemoryLeaseStore,
) -> None:
    """C8"""
    identity = new_id()
    started = anyio.Event()
    release = threading.Event()
    tokens = list[FencingToken]()

    def work(_: Any) -> None:
        anyio.from_thread.run_sync(started.set)
        release.wait(TIMEOUT_SECONDS)

    async with LeaseGuard(memory, lease=LONG, threads=1) as guard, anyio.create_task_group() as tasks:
        tasks.start_soon(guard.apply_in_thread, new_id(), work)
        await started.wait()
        with anyio.move_on_after(0.2):
            await guard.apply_in_thread(identity, tokens.append)
        grant = await memory.acquire(identity, lease=LONG)
        release.set()

    assert isinstance(grant, LeaseGrant)
    assert not tokens


async def test_the_effect_of_a_cancelled_thread_is_completed_when_it_ends() -> None:
    """I3: until then, its lease is renewed and further attempts fail."""
    now = 0.0
    store = MemoryLeaseStore(clock=lambda: now)
    identity = new_id()
    late = LateThread()

    async with LeaseGuard(store, lease=SHORT) as guard:
        await late.begin(guard, identity)
        for _ in range(2):
            with pytest.raises(TimeoutError, match="still runs in the thread of an earlier attempt"):
                await guard.apply_in_thread(identity, late.work)
            now += 10
            await eventually(lambda now=now: store._entries[identity].until > now)
            assert isinstance(await store.acquire(identity, lease=SHORT), LeaseState)
        await late.finish(guard, identity)

    assert late.starts == 1


async def test_a_cancelled_thread_that_fails_leaves_its_effect_to_the_next_attempt(memory: MemoryLeaseStore) -> None:
    identity = new_id()
    late = LateThread(fails=True)
    tokens = list[FencingToken]()
    async with LeaseGuard(memory, lease=LONG) as guard:
        await late.begin(guard, identity)
        late.release.set()
        assert await guard.apply_in_thread(identity, tokens.append) is True

    assert [token.value for token in tokens] == [2]


async def test_closing_a_guard_waits_for_a_cancelled_thread_and_completes_its_effect(memory: MemoryLeaseStore) -> None:
    """I3 C8"""
    identity = new_id()
    late = LateThread()
    async with LeaseGuard(memory, lease=LONG) as guard:
        await late.begin(guard, identity)
        threading.Timer(0.3, late.release.set).start()

    assert await memory.acquire(identity, lease=LONG) == LeaseState(done=True)


async def test_a_hanging_thread_does_not_prevent_closing_the_guard(memory: MemoryLeaseStore) -> None:
    identity = new_id()
    late = LateThread()
    async with LeaseGuard(memory, lease=SHORT) as guard:
        await late.begin(guard, identity)

    assert not late.release.is_set()
    late.release.set()


@in_virtual_time
@pytest.mark.parametrize("store", ["memory", "sqlite"], indirect=True)
async def test_a_slow_effect_keeps_its_lease(store: IdempotencyStore) -> None:
    identity = new_id()
    lease = LONG

    async def slow(_: Any) -> None:
        for _ in range(3):
            await anyio.sleep(lease.total_seconds() / 2)
            assert isinstance(await store.acquire(identity, lease=lease), LeaseState)

    async with LeaseGuard(store, lease=lease) as guard:
        assert await guard.apply(identity, slow) is True


@servers_in_full
async def test_a_holder_that_loses_its_lease_is_cancelled_with_lease_lost(store: IdempotencyStore) -> None:
    identity = new_id()
    finished = False

    async def hang(_: Any) -> None:
        nonlocal finished
        await _take_over(store, identity)
        await anyio.sleep(TIMEOUT_SECONDS)
        finished = True

    async with LeaseGuard(store, lease=SHORT) as guard:
        with pytest.raises(LeaseLost):
            await guard.apply(identity, hang)

    assert not finished


@servers_in_full
async def test_completing_after_an_unnoticed_takeover_raises_lease_lost(store: IdempotencyStore) -> None:
    identity = new_id()

    async def quick(_: Any) -> None:
        await _take_over(store, identity)

    async with LeaseGuard(store, lease=LONG) as guard:
        with pytest.raises(LeaseLost):
            await guard.apply(identity, quick)


async def _take_over(store: IdempotencyStore, identity: ProcessedId) -> None:
    """Expire the lease and acquire it. Repeat that if its holder renews it in between."""

    async def is_granted() -> bool:
        await _expire(store, identity)
        return isinstance(await store.acquire(identity, lease=LONG), LeaseGrant)

    await eventually(is_granted)


async def _expire(store: IdempotencyStore, identity: ProcessedId) -> None:
    if isinstance(store, SqlLeaseStore):
        async with store._engine.begin() as connection:
            await connection.execute(update(lease_table).values(until=0.0))
    elif isinstance(store, RedisLeaseStore):
        await set_fields(store, lease_of(identity), "until", 0)
    else:
        assert isinstance(store, MemoryLeaseStore)
        store._entries[identity].until = 0.0


async def set_fields(store: RedisLeaseStore, key: str, *fields: str | int) -> None:
    await store._client._pool.servers.call(key, "HSET", key, *fields)


class FailingStore(MemoryLeaseStore):
    """A store that is unavailable for releasing and renewing."""

    async def abandon(self, grant: LeaseGrant) -> None:
        raise OSError("unavailable")

    async def extend(self, grant: LeaseGrant, *, lease: timedelta) -> bool:
        raise StoreUnavailable("redis://there", "unavailable")


@in_virtual_time
async def test_a_store_outage_does_not_hide_the_error_of_the_effect() -> None:
    async def fail(_: Any) -> None:
        await anyio.sleep(SHORT.total_seconds())  # over several renewals that fail
        raise ValueError("the effect's own")

    async with LeaseGuard(FailingStore(), lease=SHORT) as guard:
        with pytest.raises(ValueError, match="the effect's own"):
            await guard.apply(new_id(), fail)
        with anyio.move_on_after(0.05) as scope:
            await guard.apply(new_id(), lambda _: anyio.sleep_forever())
        assert scope.cancelled_caught


@in_virtual_time
async def test_cancellation_does_not_hang_on_an_unresponsive_store() -> None:
    class Frozen(MemoryLeaseStore):
        async def abandon(self, grant: LeaseGrant) -> None:
            await anyio.sleep_forever()

    async with LeaseGuard(Frozen(), lease=SHORT) as guard:
        with anyio.move_on_after(0.05) as scope:
            await guard.apply(new_id(), lambda _: anyio.sleep_forever())
        assert scope.cancelled_caught


@pytest.mark.parametrize("store", ["sqlite", *full("psycopg"), MYSQL, *REDIS], indirect=True)
async def test_a_crashed_holders_effect_is_taken_over_after_its_lease(store: IdempotencyStore, store_url: str) -> None:
    identity = new_id()
    tokens = list[int]()

    async def effect(token: FencingToken) -> None:
        tokens.append(token.value)

    async with effect_process(store_url, identity.message_id, "inside", "lease") as process:
        process.send_signal(signal.SIGKILL)
        assert await process.wait() == -signal.SIGKILL
    async with LeaseGuard(store, lease=SHORT) as guard:

        async def taken_over() -> bool:
            try:
                return await guard.apply(identity, effect)
            except EffectBusy:
                return False

        await eventually(taken_over)

    assert len(tokens) == 1


@pytest.mark.parametrize("error", [OSError("unavailable"), StoreUnavailable("redis://there", "away")])
async def test_a_store_outage_does_not_count_as_an_attempt(error: Exception) -> None:
    class Unavailable(MemoryLeaseStore):
        async def acquire(self, identity: ProcessedId, *, lease: timedelta) -> LeaseGrant | LeaseState:
            raise error

    async with LeaseGuard(Unavailable(), lease=LONG) as guard:
        with pytest.raises(EffectBusy, match="the lease store cannot be"):
            await guard.apply(new_id(), anyio.sleep)


async def test_a_repeatable_effect_runs_every_time() -> None:
    identity = new_id()
    guard = RepeatableGuard()
    runs = []

    async def effect(argument: Any) -> None:
        runs.append(argument)

    assert [await guard.apply(identity, effect), await guard.apply(identity, effect)] == [True, True]
    assert await guard.apply_in_thread(identity, runs.append) is True
    assert runs == [None, None, None]


# --- locks ------------------------------------------------------------------------------------------------------------


shared_stores = pytest.mark.parametrize("store", [*SQL, *REDIS], indirect=True)


@shared_stores
async def test_a_lock_excludes_others_and_its_tokens_grow(lock: DistributedLock, name: str) -> None:
    inside = 0
    tokens = list[int]()

    async def work() -> None:
        nonlocal inside
        for _ in range(3):
            async with lock.hold(name, lease=LONG, wait=LONG) as token:
                inside += 1
                assert inside == 1
                tokens.append(token.value)
                await anyio.sleep(0.005)
                inside -= 1

    async with anyio.create_task_group() as tasks:
        for _ in range(4):
            tasks.start_soon(work)

    assert tokens == sorted(set(tokens))
    assert len(tokens) == 12


@shared_stores
async def test_waiting_for_a_held_lock_times_out_and_other_names_are_free(lock: DistributedLock, name: str) -> None:
    async with lock.hold(name, lease=LONG, wait=NONE):
        with pytest.raises(TimeoutError, match=name):
            async with lock.hold(name, lease=LONG, wait=timedelta(seconds=0.1)):
                pass
        async with lock.hold(f"other {name}", lease=LONG, wait=NONE) as token:
            assert token.name == f"other {name}"


@shared_stores
async def test_a_block_that_fails_raises_its_own_exception_and_frees_the_lock(lock: DistributedLock, name: str) -> None:
    with pytest.raises(ValueError, match="mine"):
        async with lock.hold(name, lease=LONG, wait=NONE):
            raise ValueError("mine")

    with anyio.CancelScope() as scope:
        async with lock.hold(name, lease=LONG, wait=NONE):
            scope.cancel()
            await anyio.sleep_forever()

    async with lock.hold(name, lease=LONG, wait=NONE):
        pass


@shared_stores
async def test_renewal_extends_a_lock(lock: SqlLock | RedisLock, name: str) -> None:
    token = await lock.take(name, 0.001)
    assert await lock.renew(FencingToken(name, token), LONG.total_seconds())

    await anyio.sleep(0.01)  # longer than the original lease
    assert await lock.take(name, LONG.total_seconds()) is None


@pytest.mark.full
@in_virtual_time
@pytest.mark.parametrize("store", ["sqlite"], indirect=True)
async def test_a_long_block_keeps_its_lock(lock: DistributedLock, name: str) -> None:
    lease = timedelta(seconds=10)
    async with lock.hold(name, lease=lease, wait=NONE):
        with pytest.raises(TimeoutError):
            async with lock.hold(name, lease=lease, wait=lease * 1.2):
                pass


@shared_stores
async def test_a_block_that_loses_its_lock_is_cancelled_with_lease_lost(
    lock: DistributedLock, store: IdempotencyStore, name: str
) -> None:
    finished = False
    with pytest.raises(LeaseLost, match=name):
        async with lock.hold(name, lease=SHORT, wait=NONE) as token:
            with anyio.CancelScope(shield=True):  # on a busy machine, the lease may expire first
                await take_over_lock(store, token)
            await anyio.sleep(TIMEOUT_SECONDS)
            finished = True

    assert not finished
    with pytest.raises(TimeoutError):  # the new owner still holds it
        async with lock.hold(name, lease=SHORT, wait=NONE):
            pass


async def take_over_lock(store: IdempotencyStore, token: FencingToken) -> None:
    """Give the lock to another owner, as if its holder had been paused."""
    if isinstance(store, RedisLeaseStore):
        await set_fields(store, lock_of(token.name), "token", token.value + 1, "until", 4_000_000_000_000)
        return
    assert isinstance(store, SqlLeaseStore)
    async with store._engine.begin() as connection:
        await connection.execute(update(lock_table).values(owner="another", token=token.value + 1, until=4e9))


class UnavailableLock:
    """Grants the lock, and then becomes unavailable."""

    async def take(self, name: str, lease: float) -> int | None:
        del name, lease
        return 7

    async def renew(self, token: FencingToken, lease: float) -> bool:
        raise StoreUnavailable("redis://there", "unavailable")

    async def give_back(self, token: FencingToken) -> None:
        raise StoreUnavailable("redis://there", "unavailable")


class FrozenLock(UnavailableLock):
    """Grants the lock, and then stops responding."""

    async def renew(self, token: FencingToken, lease: float) -> bool:
        return bool(await anyio.sleep_forever())

    async def give_back(self, token: FencingToken) -> None:
        await anyio.sleep_forever()


@pytest.mark.parametrize("store", [UnavailableLock(), FrozenLock()])
@in_virtual_time
async def test_a_block_is_cancelled_when_its_lease_expires_during_a_store_outage(store: UnavailableLock) -> None:
    """I4"""
    started = anyio.current_time()
    with pytest.raises(LeaseLost, match="stock"):
        async with held(store, "stock", lease=30, wait=0) as token:
            assert token == FencingToken("stock", 7)
            try:
                await anyio.sleep_forever()
            finally:
                cancelled_at = anyio.current_time()

    assert cancelled_at - started == pytest.approx(30, abs=0.1)
    assert anyio.current_time() - cancelled_at < 60  # the last renewal and the release each time out


@pytest.mark.parametrize("store", [UnavailableLock(), FrozenLock()])
@in_virtual_time
async def test_a_block_succeeds_although_its_lock_cannot_be_released(store: UnavailableLock) -> None:
    async with held(store, "stock", lease=30, wait=0):
        await anyio.sleep(0.1)
