"""Topics go from 4 to 16 partitions while two services publish and several workers consume."""

from __future__ import annotations

import pytest

from tests.system.migration.deployment import Deployment

pytestmark = [pytest.mark.full("migration"), pytest.mark.timeout(1800), pytest.mark.xdist_group("migration")]

GROUPS = ("feed", "audit", "invoices")


def partition_of(position: str) -> int:
    """A position is `GROUP@TOPIC/PARTITION` on RabbitMQ, and `PARTITION/OFFSET` on the other brokers."""
    first, _, second = position.partition("/")
    return int(second if "@" in first else first)


def partitions_in_use(deployment: Deployment) -> dict[str, int]:
    """Count each group's partitions with an effect."""
    effects = deployment.books().effects
    return {
        group: len({partition_of(effect.position) for effect in effects if effect.group == group}) for group in GROUPS
    }


@pytest.mark.parametrize("name", ["kafka", "rabbitmq", "redis", "nats", "postgresql"])
def test_every_key_keeps_its_order_when_partitions_are_added(deployment: Deployment, start_broker, name: str) -> None:
    deployment.workers = 2
    deployment.start(start_broker(name, partitions=4))
    deployment.wait(lambda: set(partitions_in_use(deployment).values()) == {4}, every=1)

    for topic in ("orders", "activity"):
        deployment.command("shop", "repartition", topic, "--partitions", "16", "--yes")

    deployment.wait(
        lambda: set(partitions_in_use(deployment).values()) == {16}, lambda: partitions_in_use(deployment), every=1
    )
    deployment.finish()
    assert deployment.complaints() == []
