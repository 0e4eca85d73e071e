"""The fixture `broker`, which runs a test on every networked broker, and the settings of each."""

from __future__ import annotations

import uuid

import pytest

from tests.support.broker_app import Broker
from tests.support.fixtures.postgresql import PostgresqlBroker
from tests.support.servers.cluster import Cluster
from tests.support.servers.rabbitmq import RabbitmqCluster

SESSION_SECONDS = 6


def on_kafka(cluster: Cluster) -> Broker:
    return _broker("kafka", cluster, session_timeout_seconds=SESSION_SECONDS, rebalance_timeout_seconds=10)


def on_rabbitmq(cluster: RabbitmqCluster) -> Broker:
    return _broker("rabbitmq", cluster, management_url=cluster.management_url)


def on_redis(servers: Cluster) -> Broker:
    return _broker("redis", servers, member_timeout_seconds=3)


def on_nats(cluster: Cluster) -> Broker:
    return _broker("nats", cluster, member_timeout_seconds=3)


def on_postgresql(server: PostgresqlBroker) -> Broker:
    return _broker("postgresql", server, member_timeout_seconds=3)


def _broker(name: str, cluster: Cluster | PostgresqlBroker, **options: object) -> Broker:
    return Broker(name, cluster.url, options={**cluster.options, **options}, durability=cluster.durability)


# Valkey is missing because these tests do not reach the code in which it differs from Redis.
ON = {"kafka": on_kafka, "rabbitmq": on_rabbitmq, "redis": on_redis, "nats": on_nats, "postgresql": on_postgresql}


def broker_params(*names: str, others: pytest.MarkDecorator = pytest.mark.full) -> list:
    """Return a parameter for every networked broker. Those that are not named get the marker `others`."""
    return [
        pytest.param(name, marks=[pytest.mark.xdist_group(name), *([] if name in names else [others])]) for name in ON
    ]


def only_on(
    *names: str, others: pytest.MarkDecorator = pytest.mark.full, fixture: str = "broker"
) -> pytest.MarkDecorator:
    """Keep a test in its tier on the named brokers, and move it to a later tier on the others."""
    return pytest.mark.parametrize(fixture, broker_params(*names, others=others), indirect=True)


@pytest.fixture(params=broker_params(*ON))
def broker(request: pytest.FixtureRequest) -> Broker:
    return ON[request.param](request.getfixturevalue(request.param))


@pytest.fixture
def topic() -> str:
    return f"test-{uuid.uuid4()}"
