"""Failover and resharding under load, with Sentinel and in a Cluster (P1, P2, C1, C3, I2)."""

from __future__ import annotations

import itertools
import random
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import anyio
import pytest
from sqlalchemy import text

from reliamq import Rejected, Reliamq, Unconfirmed
from reliamq.database import open_engine
from reliamq.spi import Confirmation, Durability
from reliamq_redis.catalog.dead_letters import DEAD_LETTER_INDEX, open_dead_letters
from reliamq_redis.catalog.names import stream_of
from reliamq_redis.publisher import open_publisher
from reliamq_redis.settings import RedisSettings, read_settings
from tests.backends.all.test_consuming import register
from tests.backends.redis.helpers import (
    add_until_confirmed,
    bodies,
    deadline_in,
    declare,
    drain,
    make_message,
    outcome_of,
    outcomes_of,
    publishing,
    record_of,
)
from tests.backends.redis.topology import (
    cluster_slots,
    execute,
    is_primary,
    migrate,
    monitored_pair,
    primaries,
    shard_of,
)
from tests.backends.redis.versions import on_redis_and_valkey
from tests.support.broker_app import Order, make_app, running_worker
from tests.support.brokers import on_redis
from tests.support.servers.process import ServerProcess
from tests.support.servers.redis import RedisServers
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full]
CALLERS = 20
QUIET_SECONDS = 1.0


# --- An application under load --------------------------------------------------------------------------------------


@dataclass
class Load:
    """Callers that publish orders continuously. `confirmed` has the confirmation time of each order number."""

    app: Reliamq
    topic: str
    numbers: itertools.count[int] = field(default_factory=itertools.count)
    confirmed: dict[int, float] = field(default_factory=dict)
    stopped: bool = False

    async def call(self, caller: int) -> None:
        while not self.stopped:
            order = Order(number=next(self.numbers), account=f"account {caller}")
            with suppress(Rejected, Unconfirmed):
                await self.app.topics[self.topic].publish(order)
                self.confirmed[order.number] = time.monotonic()
            await anyio.sleep(0.1)

    async def wait_for_progress(self) -> None:
        """Wait for two more confirmations per caller."""
        began = time.monotonic()
        await eventually(lambda: sum(when > began for when in self.confirmed.values()) >= 2 * CALLERS)


@asynccontextmanager
async def under_load(servers: RedisServers, url: str, folder: Path) -> AsyncIterator[Load]:
    """Apply load during the block. Then check that each confirmed order was applied once, in the order of its key."""
    topic = f"test-{uuid.uuid4()}"
    app = make_app(on_redis(servers), folder, url=url, partitions=4)
    register(app, topic)
    async with app, open_engine(app.settings.database or "") as engine:
        async with engine.begin() as connection:
            await connection.execute(
                text("CREATE TABLE effects (id INTEGER PRIMARY KEY, number INTEGER, account TEXT)")
            )

        async def effects() -> list[tuple[int, str]]:
            async with engine.connect() as connection:
                found = await connection.execute(text("SELECT number, account FROM effects ORDER BY id"))
                return [(row[0], row[1]) for row in found]

        async def are_all_applied() -> bool:
            return set(load.confirmed) <= {number for number, _ in await effects()}

        load = Load(app, topic)
        async with running_worker(app):
            async with anyio.create_task_group() as callers:
                for caller in range(CALLERS):
                    callers.start_soon(load.call, caller)
                await load.wait_for_progress()
                yield load
                await load.wait_for_progress()
                load.stopped = True
            await eventually(are_all_applied)
            await anyio.sleep(QUIET_SECONDS)  # long enough for duplicates to arrive
        assert_once_and_in_order(load, await effects())


def assert_once_and_in_order(load: Load, effects: list[tuple[int, str]]) -> None:
    assert set(Counter(number for number, _ in effects).values()) == {1}
    for account in {account for _, account in effects}:
        numbers = [number for number, other in effects if other == account and number in load.confirmed]
        assert numbers == sorted(numbers), account


# --- Sentinel -------------------------------------------------------------------------------------------------------


@on_redis_and_valkey
async def test_a_sentinel_failover_loses_no_confirmed_message_and_duplicates_no_effect(
    breakable: RedisServers, tmp_path: Path
) -> None:
    """P1 C1 C3 I2: writes wait for all replicas."""
    async with under_load(breakable, breakable.sentinel_url, tmp_path):
        old, new = monitored_pair(breakable)
        await anyio.to_thread.run_sync(old.kill)
        await eventually(lambda: is_primary(breakable, new))
        await anyio.sleep(1)
        await anyio.to_thread.run_sync(breakable.start)


@pytest.fixture
def behind_sentinels(breakable: RedisServers) -> RedisSettings:
    return read_settings(breakable.sentinel_url, {"request_timeout_seconds": 1})


@pytest.mark.soak
async def test_a_primary_that_was_paused_during_a_failover_confirms_nothing_and_loses_no_confirmed_message(
    breakable: RedisServers, behind_sentinels: RedisSettings
) -> None:
    """P1: a publisher that is still connected to it gets no confirmation."""
    topic = await declare(behind_sentinels, "g")
    old, new = monitored_pair(breakable)
    stale = read_settings(
        breakable.url.replace(f"{breakable.ports[breakable.primary].plain}", f"{breakable.ports[old].plain}"), {}
    )
    async with publishing(behind_sentinels) as publisher, open_publisher(stale) as to_old:
        before = [make_message(topic, f"before {number}", f"key {number}") for number in range(50)]
        assert set(await outcomes_of(publisher, before)) == {"confirmed"}
        assert isinstance(
            (await to_old.send([make_message(topic, "to old")], deadline=deadline_in(TIMEOUT_SECONDS)))[0], Confirmation
        )
        old.pause()
        try:
            await eventually(lambda: is_primary(breakable, new))
            lost = [make_message(topic, f"lost {number}", f"key {number}") for number in range(20)]
            async with anyio.create_task_group() as tasks:
                outcomes: list[object] = []

                async def send_to_old_primary() -> None:
                    outcomes.extend(await to_old.send(lost, deadline=deadline_in(8)))

                tasks.start_soon(send_to_old_primary)
                await anyio.sleep(0.2)
                old.resume()
            assert not any(isinstance(outcome, Confirmation) for outcome in outcomes), outcomes
        finally:
            old.resume()
        after = [make_message(topic, f"after {number}", f"key {number}") for number in range(50)]
        assert set(await outcomes_of(publisher, after)) == {"confirmed"}

    stored = bodies(await drain(behind_sentinels, topic, 101))
    assert {message.body for message in (*before, *after)} | {b"to old"} <= set(stored)


@pytest.mark.soak
async def test_an_fsynced_topic_moves_to_the_new_primary_while_the_old_one_is_paused(
    breakable: RedisServers, behind_sentinels: RedisSettings
) -> None:
    """P2: the wait for the old primary ends with the request timeout, before the message's deadline."""
    topic = await declare(behind_sentinels, "g", durability=Durability.FSYNCED)
    old, new = monitored_pair(breakable)
    async with publishing(behind_sentinels) as publisher:
        assert await outcome_of(publisher, make_message(topic, "before")) == "confirmed"
        old.pause()
        try:
            during = [make_message(topic, f"{number}", f"key {number}") for number in range(20)]
            assert set(await outcomes_of(publisher, during)) == {"confirmed"}
            assert is_primary(breakable, new)
        finally:
            old.resume()


@pytest.mark.soak
async def test_a_paused_sentinel_does_not_block_clients(breakable: RedisServers) -> None:
    settings = read_settings(breakable.sentinel_url, {"request_timeout_seconds": 3})
    for sentinel in breakable.sentinels:
        sentinel.pause()
        try:
            for _ in range(3):  # the Sentinels are queried in any order
                topic = await declare(settings, "g")
                async with publishing(settings) as publisher:
                    assert await outcome_of(publisher, make_message(topic, "one")) == "confirmed"
        finally:
            sentinel.resume()


# --- Cluster --------------------------------------------------------------------------------------------------------


@on_redis_and_valkey
async def test_a_cluster_failover_loses_no_confirmed_message_and_duplicates_no_effect(
    breakable: RedisServers, tmp_path: Path
) -> None:
    """P1 C1 C3 I2"""
    async with under_load(breakable, breakable.cluster_url, tmp_path) as load:
        old, new = shard_of(breakable, stream_of(load.topic, 0))
        await anyio.to_thread.run_sync(old.kill)
        await eventually(lambda: is_primary(breakable, new))
        await anyio.sleep(1)
        await anyio.to_thread.run_sync(breakable.start)


@pytest.mark.soak
async def test_clients_follow_a_manual_cluster_failover(breakable: RedisServers, tmp_path: Path) -> None:
    """P1 C1 C3 I2: the old primary replies with MOVED."""
    async with under_load(breakable, breakable.cluster_url, tmp_path) as load:
        for partition in range(2):
            _, new = shard_of(breakable, stream_of(load.topic, partition))
            await promote(breakable, new)
            await load.wait_for_progress()


async def promote(servers: RedisServers, new: ServerProcess) -> None:
    execute(servers, new, "CLUSTER FAILOVER")
    await eventually(lambda: is_primary(servers, new))
    # The other nodes learn of it gradually, and briefly see a primary without a replica
    await eventually(lambda: all(replicas for _, _, _, *replicas in cluster_slots(servers)))


@pytest.mark.soak
async def test_dead_letters_follow_a_manual_cluster_failover(breakable: RedisServers) -> None:
    """C5: the same connection is used again."""
    settings = read_settings(breakable.cluster_url, {})
    topic = await declare(settings, "g")
    async with open_dead_letters(settings) as dead_letters:
        (outcome,) = await dead_letters.add([record_of(topic, "before")], deadline=deadline_in(TIMEOUT_SECONDS))
        assert isinstance(outcome, Confirmation)
        await promote(breakable, shard_of(breakable, DEAD_LETTER_INDEX)[1])
        await add_until_confirmed(dead_letters, record_of(topic, "after"))
        with anyio.fail_after(TIMEOUT_SECONDS):
            found = await dead_letters.find(topic=topic)
    assert {record.message.body for record in found} == {b"before", b"after"}


@pytest.mark.soak
async def test_clients_follow_a_slot_migration(breakable: RedisServers, tmp_path: Path) -> None:
    """P1 C1 C3 I2: the servers reply with ASK and TRYAGAIN during the migration, and with MOVED after it."""
    async with under_load(breakable, breakable.cluster_url, tmp_path) as load:
        slot = int(execute(breakable, breakable.cluster_nodes[0], "CLUSTER KEYSLOT", stream_of(load.topic, 0)))
        source, _ = shard_of(breakable, stream_of(load.topic, 0))
        target = random.choice([node for node in primaries(breakable, breakable.cluster_nodes) if node is not source])
        try:
            await move_slot(breakable, slot, source, target, pause=1.5)
            await load.wait_for_progress()
        finally:
            await move_slot(breakable, slot, target, source, pause=0)


async def move_slot(
    servers: RedisServers, slot: int, source: ServerProcess, target: ServerProcess, *, pause: float
) -> None:
    """Move a slot as `redis-cli --cluster reshard` does, with a pause when half of the keys have moved."""
    with servers.client(source) as source_client, servers.client(target) as target_client:
        names = {node: node.execute_command("CLUSTER MYID") for node in (source_client, target_client)}
        target_client.execute_command("CLUSTER", "SETSLOT", slot, "IMPORTING", names[source_client])
        source_client.execute_command("CLUSTER", "SETSLOT", slot, "MIGRATING", names[target_client])
        keys = source_client.execute_command("CLUSTER GETKEYSINSLOT", slot, 1000)
        migrate(servers, source_client, target, keys[: len(keys) // 2])
        await anyio.sleep(pause)
        while keys := source_client.execute_command("CLUSTER GETKEYSINSLOT", slot, 1000):
            migrate(servers, source_client, target, keys)
        for node in (target_client, source_client):
            node.execute_command("CLUSTER", "SETSLOT", slot, "NODE", names[target_client])
