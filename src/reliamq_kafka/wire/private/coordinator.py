"""Access to a consumer's group membership and to its connection to the group coordinator."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection

from aiokafka import AIOKafkaConsumer, TopicPartition
from aiokafka.client import ConnectionGroup
from aiokafka.consumer.subscription_state import SubscriptionState
from aiokafka.protocol.group import LeaveGroupRequest

__all__ = [
    "connect_to_coordinator",
    "coordinator_connection",
    "generation_of",
    "leave_group",
    "member_id_of",
    "observe_heartbeats",
    "poll_during_rebalances",
    "request_rejoin",
    "suspend_polls",
]

RECONNECT_SECONDS = 0.1


async def leave_group(consumer: AIOKafkaConsumer) -> None:
    """Send a LeaveGroup request, unless the consumer is a static member. Raises `KafkaError`."""
    # The consumer's own `stop` sends it only after a running rebalance has finished, which may take too long.
    coordinator = consumer._coordinator
    if coordinator is None or coordinator.coordinator_id is None or coordinator._group_instance_id is not None:
        return
    if coordinator.member_id:
        request = LeaveGroupRequest(coordinator.group_id, coordinator.member_id)
        await consumer._client.send(coordinator.coordinator_id, request)
        coordinator.generation = -1  # so that `stop` does not send it again


def generation_of(consumer: AIOKafkaConsumer) -> int:
    """Return the generation of the consumer's group, which each rebalance increments."""
    return int(consumer._coordinator.generation)


def member_id_of(consumer: AIOKafkaConsumer) -> str:
    """Return the consumer's id in its group. It changes if the coordinator has removed the consumer."""
    return str(consumer._coordinator.member_id)


def request_rejoin(consumer: AIOKafkaConsumer) -> None:
    """Make the consumer start a rebalance. This has no effect while it takes part in one."""
    consumer._coordinator.request_rejoin()


def poll_during_rebalances(consumer: AIOKafkaConsumer) -> None:
    """Let polls return records while the group rebalances, and let an unchanged assignment keep its fetches."""
    state = consumer._subscription
    assign = state.assign_from_subscribed

    def assign_if_changed(parts: Collection[TopicPartition]) -> None:
        if state.reassignment_in_progress or set(parts) != state.assigned_partitions():
            assign(parts)

    state.assign_from_subscribed = assign_if_changed
    state.begin_reassignment = lambda: None


def suspend_polls(consumer: AIOKafkaConsumer) -> None:
    """Make polls wait for the next assignment, despite `poll_during_rebalances`."""
    SubscriptionState.begin_reassignment(consumer._subscription)


def coordinator_connection(consumer: AIOKafkaConsumer) -> object | None:
    """Return a consumer's open connection to its group coordinator, for comparison by identity."""
    key = consumer._coordinator.coordinator_id, ConnectionGroup.COORDINATION
    connection = consumer._client._conns.get(key)
    return connection if connection is not None and connection.connected() else None


async def connect_to_coordinator(consumer: AIOKafkaConsumer) -> None:
    """Return when a consumer is connected to its group coordinator. The caller must limit the time."""
    coordinator = consumer._coordinator
    while coordinator_connection(consumer) is None:
        await coordinator.ensure_coordinator_known()
        if not await consumer._client.ready(coordinator.coordinator_id, group=ConnectionGroup.COORDINATION):
            coordinator.coordinator_dead()
            await asyncio.sleep(RECONNECT_SECONDS)


def observe_heartbeats(consumer: AIOKafkaConsumer, on_heartbeat: Callable[[float], Awaitable[None]]) -> None:
    """Await `on_heartbeat` between each successful heartbeat and the next, with the monotonic time of its sending."""
    # aiokafka does not report unanswered heartbeats.
    coordinator = consumer._coordinator
    send_heartbeat = coordinator._do_heartbeat

    async def send_and_report() -> bool:
        sent_at = time.monotonic()
        succeeded = bool(await send_heartbeat())
        if succeeded:
            await on_heartbeat(sent_at)
        return succeeded

    coordinator._do_heartbeat = send_and_report
