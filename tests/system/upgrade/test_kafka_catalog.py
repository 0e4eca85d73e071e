"""Version 0.3 shares Kafka's metadata and checkpoint topics with a version that appends indexes to them."""

import json

import pytest

from reliamq_kafka.backend import KafkaBackend
from tests.backends.kafka.test_metadata import overwrite
from tests.system.upgrade.kafka_catalog import GROUPS, read_and_write
from tests.system.upgrade.released import RELEASE_0_3, run_module

pytestmark = [pytest.mark.anyio, pytest.mark.full("upgrade"), pytest.mark.xdist_group("kafka")]


async def test_each_version_reads_the_writes_of_the_other(kafka, monkeypatch):
    monkeypatch.setattr("reliamq_kafka.catalog.log_view.INDEX_INTERVAL_BYTES", 1)
    backend = KafkaBackend(kafka.url, kafka.options)
    async with backend.metadata() as metadata, backend.checkpoints() as checkpoints:
        await overwrite(metadata, "route", b"kept")
        for number in range(1, 41):
            await overwrite(metadata, "counter", b"%d" % number)
            await checkpoints.write(GROUPS, number)

    read = run_module(RELEASE_0_3, "tests.system.upgrade.kafka_catalog", input=json.dumps([kafka.url, kafka.options]))

    assert json.loads(read) == [{"route": "kept", "counter": "40"}, 40]
    assert await read_and_write(kafka.url, kafka.options) == [{"route": "kept", "counter": "40+"}, 41]
