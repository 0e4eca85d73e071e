"""Behavior of effect leases and locks that is specific to Redis (I1, I3, I4, I5).

`tests/core/idempotency/test_leases.py` covers the behavior that all stores share.
"""

from __future__ import annotations

import signal
import uuid
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, suppress
from datetime import timedelta
from typing import Any

import anyio
import anyio.from_thread
import pytest
from hypothesis import settings as hypothesis_settings
from hypothesis.stateful import rule, run_state_machine_as_test

from reliamq import DurabilityError, StoreUnavailable
from reliamq.backends import open_leases
from reliamq.idempotency import LeaseGuard
from reliamq.spi import (
    BrokerUnavailable,
    Durability,
    EffectBusy,
    FencingToken,
    IdempotencyStore,
    LeaseGrant,
    LeaseLost,
    LeaseState,
    ProcessedId,
)
from reliamq_redis.catalog.names import lease_of, lock_of
from reliamq_redis.leases import client as lease_client
from reliamq_redis.leases.store import RedisLeaseStore
from reliamq_redis.scripts import Script, script
from tests.backends.redis.topology import primaries
from tests.backends.redis.versions import on_every_version
from tests.core.idempotency.test_lease_model import Leases, names, seconds
from tests.core.idempotency.test_transaction import effect_process
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.proxy import Proxy
from tests.support.servers.redis import RedisServers
from tests.support.tiers import full, soak
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
LONG = timedelta(seconds=30)
NONE = timedelta(0)
KEEP = timedelta(hours=1)
DEPLOYMENTS = ("url", *full("sentinel_url", "cluster_url"))


def open_store(
    url: str, *, timeout: float = 20, durability: Durability = Durability.REPLICATED
) -> AbstractAsyncContextManager[IdempotencyStore]:
    """Open a store with this request timeout, in seconds."""
    leases = open_leases(url, {"redis": {"request_timeout_seconds": timeout}}, durability=durability)
    return leases.idempotency_store(remember=KEEP)


@pytest.fixture
async def store(servers: RedisServers) -> AsyncIterator[IdempotencyStore]:
    """A store on the pair."""
    async with open_store(servers.url) as store:
        yield store


@pytest.fixture
async def short_timeout_store(servers: RedisServers) -> AsyncIterator[IdempotencyStore]:
    """A store on the pair with a short request timeout."""
    async with open_store(servers.url, timeout=2) as store:
        yield store


def identity() -> ProcessedId:
    return ProcessedId("topic", "g", "Order", str(uuid.uuid4()))


async def acquire_grant(store: IdempotencyStore, effect_id: ProcessedId, lease: timedelta = LONG) -> LeaseGrant:
    grant = await store.acquire(effect_id, lease=lease)
    assert isinstance(grant, LeaseGrant), grant
    return grant


def test_no_two_effects_or_locks_share_a_key_and_each_has_one_tag() -> None:
    """I1: any characters may occur in an id."""
    odd = ("a", "a/b", 'a","b', "}", "{", "%7B", "\ud800", "ä", "")
    keys = [lease_of(ProcessedId("t", group, "Order", message)) for group in odd for message in odd]
    keys += [lock_of(name) for name in odd]

    assert len(set(keys)) == len(odd) ** 2 + len(odd)
    assert all((key.count("{"), key.count("}"), key[-1]) == (1, 1, "}") for key in keys)
    assert all(key.encode() for key in keys)


# --- State machine --------------------------------------------------------------------------------------------------


class LeasesOnRedis(Leases):
    """The scripts read the time from a key, which the model sets."""

    def __init__(self, url: str, clock: str) -> None:
        super().__init__()
        self.clock = clock
        self.run = str(uuid.uuid4())
        self.portal = anyio.from_thread.start_blocking_portal()
        self.loop = self.portal.__enter__()
        self.store_context = self.loop.wrap_async_context_manager(open_store(url, durability=Durability.DEVELOPMENT))
        self.store = self.store_context.__enter__()

    def identity(self, name: str) -> ProcessedId:
        return ProcessedId("t", "g", "Order", f"{name} {self.run}")

    def call(self, function: Any, *arguments: Any, **named: Any) -> Any:
        async def awaited() -> Any:
            assert isinstance(self.store, RedisLeaseStore)
            await self.store._client._pool.servers.call(self.clock, "SET", self.clock, self.now)
            return await function(*arguments, **named)

        return self.loop.call(awaited)

    @rule(name=names, seconds=seconds)
    def lose_the_reply(self, name: str, seconds: int) -> None:
        status, token = self.call(
            self.acquire_and_lose_reply, lease_of(self.identity(name)), timedelta(seconds=seconds)
        )
        if status == lease_client.GRANTED:
            self.granted(name, LeaseGrant(self.identity(name), token, seconds), seconds)
            self.lost.add(name)

    async def acquire_and_lose_reply(self, key: str, lease: timedelta) -> tuple[bytes, Any]:
        assert isinstance(self.store, RedisLeaseStore)
        lost = self.store._client._in_doubt.get(key, ())
        claim = str(uuid.uuid4())
        reply = await self.store._client._grant(key, lease, claim, *lost)
        self.store._client._record_in_doubt(key, claim)
        return reply

    def teardown(self) -> None:
        self.store_context.__exit__(None, None, None)
        self.portal.__exit__(None, None, None)


@pytest.mark.full
def test_leases_match_the_model_in_any_order_of_operations(
    servers: RedisServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """I3: there is one holder, tokens increase, and a completed effect stays completed."""
    clock = f"clock {uuid.uuid4()}"
    for name in ("GRANT", "RENEW"):
        text = script(name.lower()).text
        assert "redis.call('TIME')" in text
        patched = text.replace("redis.call('TIME')", f"{{redis.call('GET', '{clock}'), 0}}")
        monkeypatch.setattr(lease_client, name, Script(name.lower(), patched))

    run_state_machine_as_test(  # type: ignore[no-untyped-call]
        lambda: LeasesOnRedis(servers.url, clock),
        settings=hypothesis_settings(max_examples=20, stateful_step_count=25, deadline=None),
    )


# --- All deployments ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("deployment", DEPLOYMENTS)
async def test_two_competing_workers_apply_each_effect_once(servers: RedisServers, deployment: str) -> None:
    """I1"""
    identities = [identity() for _ in range(15)]
    done = list[ProcessedId]()

    async def work(store: IdempotencyStore) -> None:
        async with LeaseGuard(store, lease=LONG) as guard, anyio.create_task_group() as tasks:
            for effect_id in identities:
                tasks.start_soon(apply_effect, guard, effect_id, done)

    url = getattr(servers, deployment)
    async with open_store(url) as first, open_store(url) as second:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(work, first)
            tasks.start_soon(work, second)
        states = [await first.acquire(effect_id, lease=LONG) for effect_id in identities]

    assert sorted(done, key=str) == sorted(identities, key=str)
    assert states == [LeaseState(done=True)] * len(identities)


async def apply_effect(guard: LeaseGuard, effect_id: ProcessedId, done: list[ProcessedId]) -> None:
    async def effect(_: FencingToken) -> None:
        done.append(effect_id)
        await anyio.sleep(0.01)

    async def is_applied() -> bool:
        with suppress(EffectBusy):  # the other worker holds the lease
            await guard.apply(effect_id, effect)
            return True
        return False

    await eventually(is_applied)


@pytest.mark.parametrize("deployment", DEPLOYMENTS)
async def test_a_lock_has_one_holder_at_a_time(servers: RedisServers, deployment: str) -> None:
    """I4"""
    name = f"stock {uuid.uuid4()}"
    leases = open_leases(getattr(servers, deployment))
    async with leases.lock() as lock, leases.lock() as rival:
        async with lock.hold(name, lease=LONG, wait=NONE) as first:
            with pytest.raises(TimeoutError, match=name):
                async with rival.hold(name, lease=LONG, wait=timedelta(seconds=0.2)):
                    pass
        async with rival.hold(name, lease=LONG, wait=NONE) as second:
            assert second.value > first.value


# --- Expiry ---------------------------------------------------------------------------------------------------------


async def test_all_keys_expire_without_cleanup(servers: RedisServers, store: IdempotencyStore) -> None:
    """I5"""
    effect_id = identity()
    name = f"stock {uuid.uuid4()}"
    grant = await acquire_grant(store, effect_id)
    with servers.client(servers.primary) as primary:
        assert KEEP < timedelta(milliseconds=primary.pttl(lease_of(effect_id))) <= KEEP + LONG
        before, _ = primary.time()
        await store.complete(grant, result=b"receipt", keep=timedelta(minutes=1))
        assert NONE < timedelta(milliseconds=primary.pttl(lease_of(effect_id))) <= timedelta(minutes=1)
        assert primary.pexpiretime(lease_of(effect_id)) / 1000 >= before + 60
        async with (
            open_leases(servers.url).lock() as lock,
            lock.hold(name, lease=LONG, wait=NONE),
        ):
            assert primary.pttl(lock_of(name)) > LONG / timedelta(milliseconds=1)
    assert await store.clean(limit=100) == 0
    assert await store.acquire(effect_id, lease=LONG) == LeaseState(done=True, result=b"receipt")

    short = identity()
    await store.complete(await acquire_grant(store, short), result=None, keep=timedelta(seconds=0.1))
    await anyio.sleep(0.2)
    assert isinstance(await store.acquire(short, lease=LONG), LeaseGrant)


async def test_tokens_increase_after_the_lease_key_is_lost(servers: RedisServers, store: IdempotencyStore) -> None:
    """I3: tokens are derived from the clock."""
    effect_id = identity()
    first = await acquire_grant(store, effect_id)
    with servers.client(servers.primary) as primary:
        primary.delete(lease_of(effect_id))
    second = await acquire_grant(store, effect_id)
    assert second.token > first.token

    assert await store.extend(first, lease=LONG) is False
    assert await store.complete(first, result=None, keep=KEEP) is False
    assert await store.complete(second, result=None, keep=KEEP) is True


@pytest.mark.parametrize("remaining", ["nothing", "the lease before"])
async def test_a_holder_keeps_a_lost_lease_unless_it_was_granted_again(
    servers: RedisServers, store: IdempotencyStore, remaining: str
) -> None:
    """As after a failover to a replica that lacked it."""
    effect_id = identity()
    before = await acquire_grant(store, effect_id, NONE)
    grant = await acquire_grant(store, effect_id)
    with servers.client(servers.primary) as primary:
        primary.delete(lease_of(effect_id))
        if remaining != "nothing":
            primary.hset(lease_of(effect_id), mapping={"token": before.token, "until": 0})
    assert await store.extend(grant, lease=LONG) is True
    assert await store.complete(before, result=None, keep=KEEP) is False

    assert isinstance(await store.acquire(effect_id, lease=LONG), LeaseState)
    assert await store.complete(grant, result=b"kept", keep=KEEP) is True
    assert await store.acquire(effect_id, lease=LONG) == LeaseState(done=True, result=b"kept")


# --- Replication ----------------------------------------------------------------------------------------------------


@on_every_version
async def test_an_unreplicated_grant_fails_and_is_released(
    servers: RedisServers, short_timeout_store: IdempotencyStore
) -> None:
    """I3"""
    effect_id = identity()
    await acquire_grant(short_timeout_store, identity())  # opens the connection
    servers.replica.pause()
    try:
        with pytest.raises(StoreUnavailable, match="0 of 1 replicas"):
            await short_timeout_store.acquire(effect_id, lease=LONG)
    finally:
        servers.replica.resume()
    async with open_store(servers.url) as another:
        assert isinstance(await another.acquire(effect_id, lease=LONG), LeaseGrant)


@pytest.mark.full
async def test_a_completion_is_reported_only_after_it_is_replicated(
    servers: RedisServers, short_timeout_store: IdempotencyStore
) -> None:
    """I3: this applies to the caller that completed the effect, and to all others."""
    effect_id = identity()
    grant = await acquire_grant(short_timeout_store, effect_id)
    async with open_store(servers.url, timeout=2) as another:
        await acquire_grant(another, identity())
        servers.replica.pause()
        try:
            with pytest.raises(StoreUnavailable, match="0 of 1 replicas"):
                await short_timeout_store.complete(grant, result=None, keep=KEEP)
            with pytest.raises(StoreUnavailable, match="0 of 1 replicas"):
                await another.acquire(effect_id, lease=LONG)
        finally:
            servers.replica.resume()
        assert await short_timeout_store.complete(grant, result=None, keep=KEEP) is True
        assert await short_timeout_store.complete(grant, result=None, keep=KEEP) is False
        assert await another.acquire(effect_id, lease=LONG) == LeaseState(done=True)


async def test_renewal_does_not_wait_for_the_replica(servers: RedisServers) -> None:
    async with open_store(servers.url, timeout=300) as store:
        grant = await acquire_grant(store, identity(), KEEP)
        servers.replica.pause()
        try:
            with anyio.fail_after(TIMEOUT_SECONDS):  # a wait for the replica would take minutes
                assert await store.extend(grant, lease=KEEP) is True
        finally:
            servers.replica.resume()


@pytest.mark.full
async def test_renewal_does_not_queue_behind_requests_that_wait_for_the_replica(servers: RedisServers) -> None:
    """I3: otherwise holders would lose their leases while other workers acquire theirs."""
    async with open_store(servers.url, timeout=300) as store:
        grant = await acquire_grant(store, identity(), KEEP)
        servers.replica.pause()
        try:
            async with anyio.create_task_group() as tasks:
                for _ in range(200):
                    tasks.start_soon(try_to_acquire_new, store)
                await anyio.sleep(1)
                with anyio.fail_after(TIMEOUT_SECONDS):  # the other requests wait for minutes
                    assert await store.extend(grant, lease=LONG) is True
                tasks.cancel_scope.cancel()
        finally:
            servers.replica.resume()


async def try_to_acquire_new(store: IdempotencyStore) -> None:
    with suppress(StoreUnavailable):
        await store.acquire(identity(), lease=KEEP)


@pytest.mark.parametrize("durability", [Durability.DEVELOPMENT, Durability.FSYNCED])
@on_every_version
async def test_a_lower_durability_does_not_wait_for_the_replica(servers: RedisServers, durability: Durability) -> None:
    leases = open_leases(servers.url, durability=durability)
    servers.replica.pause()
    try:
        async with leases.idempotency_store(remember=KEEP) as store:
            with anyio.fail_after(TIMEOUT_SECONDS):  # a wait for the paused replica would raise StoreUnavailable
                grant = await acquire_grant(store, identity())
                assert await store.complete(grant, result=None, keep=KEEP) is True
    finally:
        servers.replica.resume()


@pytest.mark.parametrize(
    ("setting", "unsafe", "safe"), [("maxmemory-policy", "volatile-ttl", "noeviction"), ("appendonly", "no", "yes")]
)
async def test_opening_a_store_fails_on_a_server_that_could_lose_completions(
    breakable: RedisServers, caplog: pytest.LogCaptureFixture, setting: str, unsafe: str, safe: str
) -> None:
    """S3 I5: the broker's audit does not cover a separate lease server."""
    with breakable.client(breakable.primary) as primary:
        primary.config_set(setting, unsafe)
        try:
            with pytest.raises(
                DurabilityError, match=f"leases on server .*: {setting} is {unsafe}, but should be {safe}"
            ):
                async with open_store(breakable.url):
                    pytest.fail("the store was opened")
            async with open_leases(breakable.url, durability=Durability.DEVELOPMENT).lock():
                assert f"{setting} is {unsafe}" in caplog.text
        finally:
            primary.config_set(setting, safe)


async def test_opening_a_store_fails_if_the_server_is_unreachable() -> None:
    with pytest.raises(BrokerUnavailable):
        async with open_store(f"redis://{CLOSED_ADDRESS}"):
            pytest.fail("the store was opened")


# --- Lost replies ---------------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_a_completion_whose_reply_was_lost_succeeds_on_retry(proxy: Proxy, servers: RedisServers) -> None:
    """I3"""
    effect_id = identity()
    async with open_store(servers.proxied_url, timeout=2) as store:
        grant = await acquire_grant(store, effect_id)
        proxy.drop("down")
        with pytest.raises(StoreUnavailable):
            await store.complete(grant, result=b"first", keep=KEEP)
        proxy.heal()
        async with open_store(servers.url) as another:
            assert await another.acquire(effect_id, lease=LONG) == LeaseState(done=True, result=b"first")
            assert await another.complete(grant, result=b"first", keep=KEEP) is False
        assert await store.complete(grant, result=b"first", keep=KEEP) is True
        assert await store.complete(grant, result=b"first", keep=KEEP) is False


@pytest.mark.full
async def test_a_grant_whose_reply_was_lost_is_recovered_by_a_retry_or_else_expires(
    proxy: Proxy, servers: RedisServers
) -> None:
    """I3"""
    effect_id = identity()
    other = identity()

    async def acquire_without_reply(target: ProcessedId) -> None:
        with pytest.raises(StoreUnavailable):
            await store.acquire(target, lease=KEEP)

    async with open_store(servers.proxied_url, timeout=2) as store, open_store(servers.url) as another:
        async with anyio.create_task_group() as tasks:  # a connection for each
            for _ in range(2):
                tasks.start_soon(acquire_grant, store, identity())
        proxy.drop("down")
        async with anyio.create_task_group() as tasks:
            for target in (effect_id, other):
                tasks.start_soon(acquire_without_reply, target)
        proxy.heal()
        assert isinstance(await another.acquire(effect_id, lease=LONG), LeaseState)
        grant = await acquire_grant(store, effect_id)
        assert isinstance(await store.acquire(effect_id, lease=LONG), LeaseState), "the grant is no longer in doubt"
        assert await store.complete(grant, result=None, keep=KEEP) is True

        busy = await another.acquire(other, lease=LONG)
        assert isinstance(busy, LeaseState)
        assert 0 < busy.busy_seconds < KEEP.total_seconds()
        with servers.client(servers.primary) as primary:
            primary.hset(lease_of(other), "until", 1)  # the lease expires
        assert isinstance(await another.acquire(other, lease=LONG), LeaseGrant)
        assert isinstance(await store.acquire(other, lease=LONG), LeaseState), "the new grant has another holder"


@pytest.mark.full
async def test_a_cancelled_request_leaves_no_stale_reply_or_connection(proxy: Proxy, servers: RedisServers) -> None:
    async with open_store(servers.proxied_url) as store:
        await acquire_grant(store, identity())
        proxy.delay(0.02)
        for milliseconds in range(0, 200, 20):
            effect_id = identity()
            with anyio.move_on_after(milliseconds / 1000):
                await acquire_grant(store, effect_id)
                continue
            grant = await acquire_grant(store, effect_id)
            assert await store.complete(grant, result=b"its own", keep=KEEP) is True
            assert await store.acquire(effect_id, lease=LONG) == LeaseState(done=True, result=b"its own")
        proxy.delay(0)
    await eventually(lambda: not proxy.connections)


@pytest.mark.full
async def test_requests_to_a_paused_server_time_out_and_the_store_recovers(
    servers: RedisServers, short_timeout_store: IdempotencyStore
) -> None:
    grant = await acquire_grant(short_timeout_store, identity())
    servers.primary.pause()
    try:
        for _ in range(2):  # on an existing connection, and on a new one
            with anyio.fail_after(TIMEOUT_SECONDS), pytest.raises(StoreUnavailable):
                await short_timeout_store.acquire(identity(), lease=KEEP)
    finally:
        servers.primary.resume()
    assert isinstance(await short_timeout_store.acquire(identity(), lease=LONG), LeaseGrant)
    assert await short_timeout_store.complete(grant, result=None, keep=KEEP) is True


@pytest.mark.full
async def test_a_block_whose_lock_cannot_be_renewed_is_cancelled_when_the_lease_ends(servers: RedisServers) -> None:
    """I4"""
    leases = open_leases(servers.url, {"redis": {"request_timeout_seconds": 1}})
    async with leases.lock() as lock:
        try:
            with pytest.raises(LeaseLost):
                async with lock.hold(f"stock {uuid.uuid4()}", lease=timedelta(seconds=2), wait=NONE):
                    servers.primary.pause()
                    await anyio.sleep(3)  # timers fire in order, even under load
                    pytest.fail("the block outlived its lease")
            with pytest.raises(StoreUnavailable):
                async with lock.hold("stock", lease=LONG, wait=LONG):
                    pytest.fail("a paused server granted the lock")
        finally:
            servers.primary.resume()


# --- Crashes and failover -------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_grants_and_completions_survive_a_kill_of_both_servers(breakable: RedisServers) -> None:
    """I3"""
    effect_id = identity()
    running = identity()
    async with open_store(breakable.url, timeout=5) as store:
        await store.complete(await acquire_grant(store, effect_id), result=b"receipt", keep=KEEP)
        grant = await acquire_grant(store, running, KEEP)
        for server in (breakable.primary, breakable.replica):
            server.kill()
        with pytest.raises(StoreUnavailable):
            await store.acquire(identity(), lease=LONG)
        breakable.start()
        breakable.wait_until_healthy()

        assert await acquire_when_available(store, effect_id) == LeaseState(done=True, result=b"receipt")
        busy = await store.acquire(running, lease=LONG)
        assert isinstance(busy, LeaseState)
        assert not busy.done
        assert await store.complete(grant, result=None, keep=KEEP) is True


@pytest.mark.parametrize("deployment", soak("sentinel_url", "cluster_url"))
async def test_grants_and_completions_survive_a_failover(breakable: RedisServers, deployment: str) -> None:
    """I3: the replica that is promoted has them."""
    done = [identity() for _ in range(20)]
    running = [identity() for _ in range(20)]
    async with open_store(getattr(breakable, deployment), timeout=5) as store:
        for effect_id in done:
            await store.complete(await acquire_grant(store, effect_id), result=b"receipt", keep=KEEP)
        grants = [await acquire_grant(store, effect_id, timedelta(minutes=2)) for effect_id in running]
        with anyio.fail_after(TIMEOUT_SECONDS):
            await fail_over(breakable, deployment)

        assert [await acquire_when_available(store, effect_id) for effect_id in done] == [
            LeaseState(done=True, result=b"receipt")
        ] * 20
        states = [await acquire_when_available(store, effect_id) for effect_id in running]
        assert all(isinstance(state, LeaseState) and not state.done for state in states)
        assert [await store.complete(grant, result=None, keep=KEEP) for grant in grants] == [True] * 20


async def fail_over(servers: RedisServers, deployment: str) -> None:
    """Kill a primary, wait until its replica is promoted, and restart it."""
    nodes = servers.sentinel_pair if deployment == "sentinel_url" else servers.cluster_nodes
    old = primaries(servers, nodes)
    old[0].kill()
    await eventually(lambda: len(primaries(servers, nodes)) >= len(old))
    assert old[0] not in primaries(servers, nodes)
    old[0].start()


async def acquire_when_available(store: IdempotencyStore, effect_id: ProcessedId) -> LeaseGrant | LeaseState:
    async def try_to_acquire() -> LeaseGrant | LeaseState | None:
        with suppress(StoreUnavailable):
            return await store.acquire(effect_id, lease=timedelta(minutes=2))
        return None

    return await eventually(try_to_acquire)


# --- A paused holder ------------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_a_holder_that_was_paused_beyond_its_lease_cannot_complete(servers: RedisServers) -> None:
    """I3"""
    effect_id = identity()
    tokens = list[int]()

    async def effect(token: FencingToken) -> None:
        tokens.append(token.value)

    async with (
        open_store(servers.url) as store,
        effect_process(servers.url, effect_id.message_id, "inside", "lease") as late,
    ):
        late.send_signal(signal.SIGSTOP)
        with servers.client(servers.primary) as primary:
            expiry = int(primary.hget(lease_of(effect_id), "until"))
            assert expiry > 0
            await eventually(lambda: int(primary.hget(lease_of(effect_id), "until")) < primary.time()[0] * 1000)
        async with LeaseGuard(store, lease=LONG) as guard:
            assert await guard.apply(effect_id, effect) is True
        late.send_signal(signal.SIGCONT)
        await late.proceed()

        assert await late.read_word() == "lost"
        assert await store.acquire(effect_id, lease=LONG) == LeaseState(done=True)
    assert len(tokens) == 1
