"""Released versions read Kafka commits that have an anchor."""

import json

import pytest

from reliamq.parts.attempts import Attempts
from reliamq_kafka.wire.anchors import Anchor
from reliamq_kafka.wire.progress import PartitionProgress, decode, encode
from tests.system.upgrade.released import RELEASES, run_module


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.full("upgrade")
def test_a_released_version_ignores_the_anchor_and_keeps_the_rest(release: str) -> None:
    anchor = Anchor(offset=30, leader_epoch=0, timestamp=1_800_000_000_000, checksum=2**32 - 1)
    progress = PartitionProgress(5, 20, 1020, [5, 6, 9], {6: Attempts(failures=2)}, anchor=anchor)
    metadata = encode(progress)

    read = run_module(release, "tests.system.upgrade.kafka_offsets", input=json.dumps([5, metadata]))

    assert json.loads(read) == [5, 20, 1020, [5, 6, 9], [[6, 2]]]
    assert decode(5, metadata) == progress
