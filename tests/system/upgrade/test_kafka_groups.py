"""The Kafka groups of released versions are listed, and those versions keep working after a deletion."""

import asyncio
import json
from urllib.parse import urlencode

import pytest

from reliamq_kafka.backend import KafkaBackend
from tests.system.upgrade.released import RELEASES, run_module


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.full("upgrade")
@pytest.mark.xdist_group("kafka")
def test_a_released_version_sees_that_its_group_was_deleted(release, kafka):
    url = f"{kafka.url}?{urlencode({**kafka.options, 'partitions': 1})}"
    backend = KafkaBackend(url)
    both = ["kept", "gone"]

    def groups_after_declaring(names):
        return json.loads(
            run_module(release, "tests.system.upgrade.kafka_groups", input=json.dumps([url, names, both]))
        )

    assert groups_after_declaring(both) == both
    assert asyncio.run(backend.list_groups(["orders"]))["orders"].names == set(both)

    asyncio.run(backend.delete_group("orders", "gone"))

    assert groups_after_declaring(["kept"]) == ["kept"]
