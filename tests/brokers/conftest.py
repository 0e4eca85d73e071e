"""Each test here runs on each networked broker."""

from __future__ import annotations

import uuid
from pathlib import Path

import pytest

from tests.brokers.application import Broker
from tests.servers.kafka import KafkaCluster
from tests.servers.nats import NatsCluster
from tests.servers.postgresql import PostgresqlBroker
from tests.servers.rabbitmq import RabbitmqCluster
from tests.servers.redis import RedisServers

SESSION_SECONDS = 6


def on_kafka(cluster: KafkaCluster) -> Broker:
    return Broker(
        "kafka",
        cluster.url,
        "partitions",
        {"session_timeout_seconds": SESSION_SECONDS, "rebalance_timeout_seconds": 10},
    )


def on_rabbitmq(cluster: RabbitmqCluster) -> Broker:
    return Broker("rabbitmq", cluster.url, "lanes", {"management_url": cluster.management_url})


def on_redis(servers: RedisServers) -> Broker:
    return Broker("redis", servers.url, "lanes", {"member_timeout_seconds": 3})


def on_nats(cluster: NatsCluster) -> Broker:
    return Broker("nats", cluster.url, "shares", {"member_timeout_seconds": 3})


def on_postgresql(server: PostgresqlBroker) -> Broker:
    return Broker("postgresql", server.url, "shares", {"member_timeout_seconds": 3})


ON_REDIS = {
    "test_clean_stops_under_load_repeat_nothing_and_leave_nothing_behind",
    "test_members_that_come_and_go_lose_nothing_keep_keys_in_order_and_double_no_effect",
    "test_a_message_that_kills_its_process_ends_as_a_dead_letter_and_its_neighbours_are_handled",
    "test_the_slow_head_of_a_killed_worker_comes_again_and_its_fast_tail_does_not",
}
"""What takes long; on the other brokers, whose own tests take longer, it is a long form."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the long forms."""
    for item in items:
        name, _, broker = item.name.partition("[")
        if item.path.parent == Path(__file__).parent and name in ON_REDIS and "redis" not in broker:
            item.add_marker(pytest.mark.slow)


# Valkey has its turn in the long forms: nothing here comes to what it does otherwise than Redis
ON = {"kafka": on_kafka, "rabbitmq": on_rabbitmq, "redis": on_redis, "nats": on_nats, "postgresql": on_postgresql}


@pytest.fixture(params=[pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in ON])
def broker(request: pytest.FixtureRequest) -> Broker:
    return ON[request.param](request.getfixturevalue(request.param))


@pytest.fixture
def topic() -> str:
    return f"test-{uuid.uuid4()}"
