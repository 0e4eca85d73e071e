"""Removes all data from a Kafka cluster. Kafka has no virtual hosts, so this is what isolates its tests."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from aiokafka.client import AIOKafkaClient
from aiokafka.errors import KafkaError, for_code
from aiokafka.protocol.admin import DeleteGroupsRequest, DeleteTopicsRequest, DescribeGroupsRequest, ListGroupsRequest
from aiokafka.protocol.group import LeaveGroupRequest
from aiokafka.protocol.metadata import MetadataRequest

from reliamq_kafka.catalog.internal_topics import DELAY_TIERS, DELAYS_TOPIC
from reliamq_kafka.wire.inspection import LATEST, offsets_request
from tests.support.waiting import eventually

__all__ = ["delete_all_data"]

REQUEST_TIMEOUT_MILLISECONDS = 30_000


async def delete_all_data(addresses: Sequence[str]) -> None:
    """Delete the topics and consumer groups, and wait until no broker lists any.

    Args:
        addresses: Those of all brokers, whose ids start at 1.
    """
    client = AIOKafkaClient(bootstrap_servers=list(addresses), request_timeout_ms=REQUEST_TIMEOUT_MILLISECONDS)
    remaining: list[object] = []

    async def is_empty() -> bool:
        remaining.clear()
        try:
            if not client.cluster.brokers():
                await client.bootstrap()
            for broker in range(1, len(addresses) + 1):
                remaining.extend(await _delete_groups(client, broker))
                remaining.extend(await _delete_topics(client, broker))
        except (KafkaError, OSError) as error:  # a restarted broker is still loading its logs or groups
            remaining.append(error)
            if client.cluster.brokers():
                await client.force_metadata_update()
        return not remaining

    try:
        await eventually(is_empty, describe=lambda: f"cannot delete the data of an earlier test: {remaining}")
    finally:
        await client.close()


async def _delete_groups(client: AIOKafkaClient, broker: int) -> list[str]:
    """Request the deletion of the groups that a broker coordinates, and return their names."""
    listed = await client.send(broker, ListGroupsRequest())
    if listed.error_code:
        raise for_code(listed.error_code)()

    groups = [group for group, *_ in listed.groups]
    for group in groups:
        # The consumers of a killed process remain members until their sessions expire.
        (described,) = (await client.send(broker, DescribeGroupsRequest([group]))).to_object()["groups"]
        for member in described["members"]:
            await client.send(broker, LeaveGroupRequest(group, member["member_id"]))

    if groups:
        await client.send(broker, DeleteGroupsRequest(groups))
    return groups


async def _delete_topics(client: AIOKafkaClient, broker: int) -> list[str]:
    """Request the deletion of the topics that a broker lists, and return their names."""
    topics = (await client.send(broker, MetadataRequest())).to_object()["topics"]
    names = [
        topic["topic"]
        for topic in topics
        if not topic["is_internal"] and not await _is_unused_delay_topic(client, topic)
    ]
    if names:
        await client.send(broker, DeleteTopicsRequest(names, REQUEST_TIMEOUT_MILLISECONDS))
    return names


async def _is_unused_delay_topic(client: AIOKafkaClient, topic: dict[str, Any]) -> bool:
    """Return whether this is a delay topic that never had a record. Its many partitions are slow to recreate."""
    partitions = topic["partitions"]
    replica_counts = [len(partition["isr"]) for partition in partitions]
    if topic["topic"] != DELAYS_TOPIC or replica_counts != [len(client.cluster.brokers())] * DELAY_TIERS:
        return False

    for leader in {partition["leader"] for partition in partitions}:
        numbers = [partition["partition"] for partition in partitions if partition["leader"] == leader]
        ((_, ends),) = (await client.send(leader, offsets_request({DELAYS_TOPIC: numbers}, LATEST))).topics
        if any(error_code or end for _, error_code, *_, end in ends):
            return False
    return True
