"""A rebalance pauses only the partitions that move, a few at a time, and only once their next owner is waiting."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from reliamq.runtime.draining import start_draining
from reliamq.runtime.tasks import end_tasks
from reliamq.spi import GroupSpec, TopicSpec
from reliamq_rabbitmq.backend import RabbitmqBackend
from reliamq_rabbitmq.consuming.handovers import MAX_HANDOVERS
from reliamq_rabbitmq.consuming.member_list import QUEUE_PREFIX, MemberList
from reliamq_rabbitmq.consuming.membership import DISCOVERY_SECONDS
from reliamq_rabbitmq.consuming.partition import Partition
from reliamq_rabbitmq.wire.channel import Channel, Received
from tests.backends.rabbitmq.test_sharing import consuming, new_backend, publish
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]

TOPICS = ("a", "b", "c", "d")
PARTITIONS = 2 * len(TOPICS)


@pytest.fixture
async def backend(rabbitmq: RabbitmqCluster, monkeypatch: pytest.MonkeyPatch) -> RabbitmqBackend:
    """The waits of a handover do not time out, so that a slow machine changes no count."""
    for limit in (
        "handovers.MAX_HANDOVER_SECONDS",
        "membership.MAX_DISCOVERY_SECONDS",
        "partition.RELEASE_GRACE_SECONDS",
        "partition.SUCCESSOR_SECONDS",
    ):
        monkeypatch.setattr(f"reliamq_rabbitmq.consuming.{limit}", TIMEOUT_SECONDS)
    monkeypatch.setattr("reliamq.parts._supervisor.HANDOVER_SECONDS", TIMEOUT_SECONDS)

    backend = new_backend(rabbitmq)
    async with backend.storage() as storage:
        await storage.declare([TopicSpec(topic, (GroupSpec("g"),), partitions=2) for topic in TOPICS])
    return backend


class Claims:
    """Records the attempts to own a partition. They wait while `allowed` is clear."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.all: list[Partition] = []
        self.allowed = asyncio.Event()
        self.allowed.set()
        hold = Partition.hold

        async def record(partition: Partition) -> None:
            self.all.append(partition)
            await self.allowed.wait()
            await hold(partition)

        monkeypatch.setattr(Partition, "hold", record)

    async def wait_until_served(self, count: int) -> None:
        await eventually(lambda: sum(partition.has_consumed for partition in self.all) == count)


class Releases:
    """Records the released queues, and the most that were being released at a time. They wait for `allowed`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.begun: list[str] = []
        self.peak = 0
        self.allowed = asyncio.Event()
        running: set[str] = set()
        flush = Channel.flush_to_queue

        async def record(channel: Channel, queue: str) -> None:
            self.begun.append(queue)
            running.add(queue)
            self.peak = max(self.peak, len(running))
            await self.allowed.wait()
            await flush(channel, queue)
            running.remove(queue)

        monkeypatch.setattr(Channel, "flush_to_queue", record)


async def test_partitions_serve_until_their_next_owner_waits_and_then_move_a_few_at_a_time(
    rabbitmq: RabbitmqCluster, backend: RabbitmqBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    claims = Claims(monkeypatch)
    releases = Releases(monkeypatch)
    releases.allowed.set()

    async with consuming(backend, TOPICS) as handled:
        await claims.wait_until_served(PARTITIONS)
        claims.allowed.clear()

        async with consuming(new_backend(rabbitmq), TOPICS):
            await eventually(lambda: len(claims.all) >= PARTITIONS * 3 // 2)
            await publish(backend, TOPICS)
            await eventually(lambda: len(handled) == len(TOPICS))
            assert releases.begun == []

            claims.allowed.set()
            await claims.wait_until_served(PARTITIONS * 3 // 2)
            assert len(releases.begun) == PARTITIONS // 2
            assert releases.peak <= MAX_HANDOVERS


async def test_a_partition_serves_during_its_handover_delay_unless_its_worker_stops(
    rabbitmq: RabbitmqCluster, backend: RabbitmqBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    claims = Claims(monkeypatch)
    monkeypatch.setattr("reliamq_rabbitmq.consuming.membership.handover_delay", lambda members: 3600)

    async with AsyncExitStack() as old_worker:
        handled = await old_worker.enter_async_context(consuming(backend, TOPICS))
        await claims.wait_until_served(PARTITIONS)

        async with consuming(new_backend(rabbitmq), TOPICS):
            await eventually(lambda: len(claims.all) >= PARTITIONS * 3 // 2)
            await publish(backend, TOPICS)
            await eventually(lambda: len(handled) == len(TOPICS))

            await old_worker.aclose()
            await claims.wait_until_served(2 * PARTITIONS)


async def test_a_stopping_worker_serves_until_the_next_owners_wait(
    rabbitmq: RabbitmqCluster, backend: RabbitmqBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    claims = Claims(monkeypatch)

    async with consuming(backend, TOPICS) as handled:
        await claims.wait_until_served(PARTITIONS)
        memberships = {partition._presence for partition in claims.all}
        claims.allowed.clear()

        async with consuming(new_backend(rabbitmq), TOPICS):
            await eventually(lambda: len(claims.all) >= PARTITIONS * 3 // 2)
            draining = asyncio.gather(*map(start_draining, memberships))
            await eventually(lambda: len(claims.all) >= 2 * PARTITIONS)
            await publish(backend, TOPICS)
            await eventually(lambda: len(handled) == len(TOPICS))
            assert not draining.done()

            claims.allowed.set()
            await draining
            await claims.wait_until_served(2 * PARTITIONS)


async def test_members_answer_a_new_worker_in_its_own_queue(
    rabbitmq: RabbitmqCluster, backend: RabbitmqBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Answers on the group's exchange would grow with the square of the number of workers."""
    claims = Claims(monkeypatch)
    answered: set[str] = set()
    broadcasts: list[MemberList] = []
    handle = MemberList._handle_message

    def record_answer(members: MemberList, received: Received) -> None:
        if received.routing_key.startswith(QUEUE_PREFIX):
            answered.add(received.routing_key)
        with monkeypatch.context() as patches:
            patches.setattr(members, "request_heartbeat", lambda: broadcasts.append(members))
            handle(members, received)

    monkeypatch.setattr(MemberList, "_handle_message", record_answer)
    async with consuming(backend, TOPICS):
        await claims.wait_until_served(PARTITIONS)

        async with consuming(new_backend(rabbitmq), TOPICS):
            await claims.wait_until_served(PARTITIONS * 3 // 2)

    assert answered
    assert broadcasts == []


@pytest.mark.full
async def test_a_new_worker_claims_only_its_own_partitions_although_the_others_answer_slowly(
    rabbitmq: RabbitmqCluster, backend: RabbitmqBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    claims = Claims(monkeypatch)
    handle = MemberList._handle_message

    def handle_late(members: MemberList, received: Received) -> None:
        asyncio.get_running_loop().call_later(3 * DISCOVERY_SECONDS, handle, members, received)

    async with consuming(backend, TOPICS):
        await claims.wait_until_served(PARTITIONS)
        monkeypatch.setattr(MemberList, "_handle_message", handle_late)

        async with consuming(new_backend(rabbitmq), TOPICS):
            await claims.wait_until_served(PARTITIONS * 3 // 2)

            assert len(claims.all) == PARTITIONS * 3 // 2


async def test_a_stopping_worker_first_releases_the_partition_in_which_a_message_waits(
    backend: RabbitmqBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    claims = Claims(monkeypatch)
    releases = Releases(monkeypatch)

    workers = [asyncio.create_task(consume_until_cancelled(backend, topic)) for topic in TOPICS]
    await claims.wait_until_served(PARTITIONS)

    stopping = asyncio.create_task(end_tasks(workers))
    await eventually(lambda: all(partition.retiring for partition in claims.all) and releases.peak == MAX_HANDOVERS)
    topic = next(topic for topic in TOPICS if not any(queue.startswith(f"g@{topic}/") for queue in releases.begun))
    await publish(backend, [topic])
    await eventually(lambda: len(releases.begun) > MAX_HANDOVERS)
    urgent = releases.begun[MAX_HANDOVERS:]
    releases.allowed.set()
    await stopping

    assert [queue.partition("/")[0] for queue in urgent] == [f"g@{topic}"]
    assert len(releases.begun) == PARTITIONS


async def consume_until_cancelled(backend: RabbitmqBackend, topic: str) -> None:
    async with consuming(backend, [topic]):
        await asyncio.Event().wait()
