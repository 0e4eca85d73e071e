"""A thousand checkouts through `examples/checkout`, with reordered and duplicated messages, timeouts and kills."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.brokers import on_kafka
from tests.support.servers.kafka import KafkaCluster
from tests.support.servers.postgresql import PostgresqlServer
from tests.system.checkout.trial import Size, Trial

pytestmark = [pytest.mark.soak, pytest.mark.timeout(3600)]

RecordProperty = Callable[[str, object], None]
SIZE = Size(orders=1000, wave=50, workers=2)
SEED = int(os.environ.get("CHECKOUT_SEED", "1"))
MINIMUMS = {"shipped": 300, "cancelled": 200, "refunds": 30, "early messages": 10, "duplicates": 500, "kills": 20}


def check(trial: Trial, record_property: RecordProperty) -> None:
    record_property("seed", SEED)
    counts = trial.run()
    for name, count in counts.items():
        record_property(name, count)

    assert {name: count for name, count in counts.items() if count < MINIMUMS.get(name, 1)} == {}


def test_a_thousand_checkouts_end_correctly_on_the_embedded_broker(
    tmp_path: Path, record_property: RecordProperty
) -> None:
    check(Trial(tmp_path, SIZE, SEED, "embedded:///broker.db"), record_property)


@pytest.mark.xdist_group("kafka")
def test_a_thousand_checkouts_end_correctly_on_kafka_with_postgresql(
    kafka: KafkaCluster, postgresql_server: PostgresqlServer, tmp_path: Path, record_property: RecordProperty
) -> None:
    broker = on_kafka(kafka)
    url = broker.url_with(partitions=4)

    with postgresql_server.fresh_database() as shop, postgresql_server.fresh_database() as payments:
        check(Trial(tmp_path, SIZE, SEED, url, {"shop": shop, "payments": payments}), record_property)
