"""Partitions spread over all workers across topics, and few of them move when the workers change."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence

import pytest

from reliamq.runtime.tasks import background_tasks
from reliamq.spi import GroupSpec, TopicSpec
from reliamq_redis.backend import RedisBackend
from reliamq_redis.consuming.assignment import assigned_partitions
from tests.backends.redis.helpers import LEASE
from tests.support.servers.redis import RedisPair
from tests.support.waiting import eventually


def make_workers(count: int, seed: int = 0) -> list[str]:
    generator = random.Random(seed)
    return [f"{number:02x}{generator.getrandbits(64):016x}" for number in range(count)]


def owners_of(names: Sequence[str], partitions: int) -> list[int]:
    """Return the index of each partition's owner, and check that there is exactly one."""
    claims = sorted(
        (number, index) for index, name in enumerate(names) for number in assigned_partitions(name, names, partitions)
    )
    assert [number for number, _ in claims] == list(range(partitions))
    return [index for _, index in claims]


def assign(workers: Sequence[str], topics: int, partitions: int) -> list[str]:
    """Return the worker of each partition of all topics, and check that each topic is divided evenly."""
    owners = []
    for rank in range(topics):
        indexes = owners_of([f"1.0 host 1 id {worker}:{rank}/{topics}" for worker in workers], partitions)
        counts = [indexes.count(index) for index in range(len(workers))]
        assert max(counts) - min(counts) <= 1
        owners += [workers[index] for index in indexes]
    return owners


@pytest.mark.parametrize(("topics", "partitions"), [(8, 1), (30, 1), (10, 4), (100, 4), (3, 64), (200, 1)])
@pytest.mark.parametrize("count", [3, 8])
def test_all_workers_get_nearly_the_same_number_of_partitions(topics: int, partitions: int, count: int) -> None:
    workers = make_workers(count)
    loads = Counter(assign(workers, topics, partitions))

    mean = topics * partitions / count
    assert loads.keys() == set(workers)
    assert max(loads.values()) <= 1.2 * mean + 1


@pytest.mark.parametrize(("topics", "partitions"), [(30, 1), (100, 4), (1, 64)])
def test_most_partitions_stay_when_the_oldest_worker_leaves(topics: int, partitions: int) -> None:
    workers = make_workers(8)
    pairs = zip(assign(workers, topics, partitions), assign(workers[1:], topics, partitions), strict=True)
    assert sum(before != after for before, after in pairs) < topics * partitions / 3


def test_a_surplus_worker_moves_nothing() -> None:
    workers = make_workers(6)
    assert assign(workers, 1, 4) == assign(workers[:4], 1, 4)


def test_workers_with_different_subscriptions_agree() -> None:
    generator = random.Random(0)
    for _ in range(50):
        workers = generator.choices(make_workers(6), k=generator.randint(1, 8))
        names = [
            f"{number}.0 host 1 id {worker}:{generator.randrange(3)}/{generator.randint(3, 9)}"
            for number, worker in enumerate(workers)
        ]
        owners_of(names, generator.choice([1, 2, 4, 16]))


def test_the_assignment_is_the_same_in_every_version() -> None:
    names = [f"{number}.0 host 1 id {number}f:2/10" for number in range(1, 4)]
    assert owners_of(names, 8) == [2, 1, 1, 0, 0, 1, 2, 0]
    assert owners_of([*names, "4.0 host 1 0a1b2c3d"], 8) == [0, 1, 2, 3, 0, 1, 2, 3]


@pytest.mark.anyio
async def test_topics_with_one_partition_spread_over_the_workers(servers: RedisPair) -> None:
    specs = [TopicSpec(f"topic-{number}", (GroupSpec("g"),), partitions=1) for number in range(8)]
    workers = [RedisBackend(servers.url) for _ in range(4)]
    async with workers[0].storage() as storage:
        await storage.declare(specs)

    async def consume(worker: RedisBackend, topic: str) -> None:
        async with worker.subscription(topic, "g", lease=LEASE) as subscription:
            while True:
                await subscription.receive(1, max_bytes=1, wait=LEASE)

    async def is_even() -> bool:
        owners = [member.name for group in await status.read(specs) for member in group.members if member.shares]
        return list(Counter(name.split()[-1].partition(":")[0] for name in owners).values()) == [2, 2, 2, 2]

    consumers = [consume(worker, spec.name) for worker in workers for spec in specs]
    async with background_tasks(*consumers), workers[0].status() as status:
        await eventually(is_even)
