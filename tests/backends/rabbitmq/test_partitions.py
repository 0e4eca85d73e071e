"""Adding partitions to the groups of a topic, beyond the conformance suite (S9)."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from functools import partial

import aio_pika
import anyio
import pytest

from reliamq.spi import BrokerUnavailable, ConfigurationError, Finding, Retry, Severity
from reliamq.testing.harness import Stage
from reliamq_rabbitmq.backend import RabbitmqBackend
from reliamq_rabbitmq.catalog import names
from reliamq_rabbitmq.catalog.topology import Topology, count_partitions
from reliamq_rabbitmq.wire.connection import open_connection
from tests.backends.rabbitmq.conftest import delete_exchange, delete_queue
from tests.backends.rabbitmq.test_groups import backend_for
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.xdist_group("rabbitmq")]


@pytest.fixture
async def stage(rabbitmq: RabbitmqCluster, monkeypatch: pytest.MonkeyPatch) -> Stage:
    """A topic whose group `g` has one partition."""
    monkeypatch.setattr(
        "reliamq_rabbitmq.groups.partitions.wait_for_other_nodes",
        lambda _: anyio.to_thread.run_sync(rabbitmq.synchronize),
    )
    stage = Stage(partial(backend_for, rabbitmq))
    await stage.declare()
    return stage


async def count_of(stage: Stage, group: str = "g") -> int:
    async with open_connection(stage.backend.settings, "count") as connection:
        return await count_partitions(connection, stage.backend.settings, stage.topic, group)


async def group_findings(stage: Stage) -> Sequence[Finding]:
    async with stage.backend.storage() as storage:
        findings = await storage.audit([stage.spec()])
    return [finding for finding in findings if finding.subject.startswith("group") and finding.setting != "lanes"]


async def assert_routed_once(stage: Stage) -> None:
    messages = [stage.message(key=b"%d" % number) for number in range(30)]
    await stage.publish(*messages)
    async with stage.member() as member:
        deliveries = await member.handle(len(messages))
        await member.nothing_comes()

    assert {delivery.message.id for delivery in deliveries} == {message.id for message in messages}
    assert len({delivery.position for delivery in deliveries}) == await count_of(stage)
    assert not await group_findings(stage)


async def test_an_unsupported_number_is_rejected_with_the_allowed_ones(stage: Stage) -> None:
    with pytest.raises(ConfigurationError, match=r"12 partitions.*1, 2, 4, 8, 16, 32, 64"):
        await stage.declare(partitions=12)
    with pytest.raises(ConfigurationError, match="128 partitions"):
        await stage.backend.add_partitions(stage.topic, 128, dry_run=True)


async def test_a_new_group_gets_the_number_of_its_topic(stage: Stage) -> None:
    await stage.declare("requested", partitions=2)
    await stage.declare("second")
    assert [await count_of(stage, group) for group in ("g", "requested", "second")] == [1, 2, 2]

    await stage.backend.add_partitions(stage.topic, 4)
    await Stage(stage.make_backend, stage.topic).declare("third", partitions=2)
    assert await count_of(stage, "third") == 4


async def test_recorded_groups_get_partitions_without_the_management_api(
    rabbitmq: RabbitmqCluster, stage: Stage
) -> None:
    backend = RabbitmqBackend(rabbitmq.url, {"management_url": f"{rabbitmq.management_url}/missing"})
    assert (await backend.list_groups([stage.topic]))[stage.topic].incomplete_reason

    await backend.add_partitions(stage.topic, 2)

    assert await count_of(stage) == 2


async def test_a_declaration_that_has_read_the_old_number_adds_no_old_bindings(
    rabbitmq: RabbitmqCluster, stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    declare_partitions = Topology.declare_partitions

    async def add_partitions_meanwhile(topology: Topology, topic: str, groups: list[str], partitions: int) -> bool:
        is_new = await declare_partitions(topology, topic, groups, partitions)
        if partitions == 1:
            await stage.make_backend().add_partitions(topic, 4)
        return is_new

    await delete_exchange(rabbitmq, names.others_exchange(stage.topic, "g"))  # an intact topic is not declared again
    monkeypatch.setattr(Topology, "declare_partitions", add_partitions_meanwhile)
    await stage.declare()

    assert await count_of(stage) == 4
    await assert_routed_once(stage)


@pytest.mark.parametrize("step", ["declare_partitions", "declare_routes", "delete_routes"])
@pytest.mark.parametrize("second_count", [2, 4])
async def test_an_interrupted_change_is_completed_by_the_next(stage: Stage, step: str, second_count: int) -> None:
    original = getattr(Topology, step)

    async def fail_afterwards(topology: Topology, *arguments: object) -> None:
        await original(topology, *arguments)
        raise TimeoutError

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Topology, step, fail_afterwards)
        with pytest.raises(BrokerUnavailable):
            await stage.backend.add_partitions(stage.topic, 4)

    assert await stage.backend.count_partitions([stage.topic]) == {stage.topic: 1}
    assert all(finding.severity is not Severity.LOSES for finding in await group_findings(stage))

    await stage.declare()
    await stage.backend.add_partitions(stage.topic, second_count)

    assert await count_of(stage) == second_count
    await assert_routed_once(stage)


async def test_a_delayed_retry_and_a_message_with_another_routing_key_still_arrive(
    rabbitmq: RabbitmqCluster, stage: Stage, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("reliamq.parts.shares.LONG", timedelta(seconds=1))
    retried = stage.message(key=b"k")
    await stage.publish(retried)
    async with stage.member() as member:
        await member.settle(Retry((await member.take(1))[0], timedelta(seconds=8), keep_order=False))

    await stage.backend.add_partitions(stage.topic, 2)
    async with await aio_pika.connect(rabbitmq.amqp_url()) as connection:
        exchange = await (await connection.channel()).get_exchange(stage.topic)
        await exchange.publish(aio_pika.Message(b"external"), "invoice.sent")

    assert {delivery.message.body for delivery in await stage.handle(2)} == {b"external", retried.body}
    assert "lost data" not in caplog.text


async def test_an_open_status_reader_counts_the_new_partitions(stage: Stage) -> None:
    async with stage.backend.status() as status:
        await status.read([stage.spec()])
        await stage.make_backend().add_partitions(stage.topic, 4)
        await stage.publish(*[stage.message() for _ in range(30)])

        async def has_counted_all() -> bool:
            return [group.unfinished for group in await status.read([stage.spec()])] == [30]

        await eventually(has_counted_all)


async def test_a_lost_topic_returns_with_the_added_partitions(rabbitmq: RabbitmqCluster, stage: Stage) -> None:
    await stage.make_backend().add_partitions(stage.topic, 2)
    await stage.declare()
    await stage.publish(stage.message())

    await delete_queue(rabbitmq, names.facts_queue(stage.topic))
    for exchange in (stage.topic, names.partition_count_exchange(stage.topic, "g", 2)):
        await delete_exchange(rabbitmq, exchange)
    await stage.publish(stage.message())

    assert await count_of(stage) == 2
