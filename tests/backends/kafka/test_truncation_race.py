"""A fetch response that arrives during a rebalance is not mistaken for a truncated log."""

from unittest.mock import AsyncMock, Mock

import pytest

from reliamq_kafka.consuming.starts import StartFinder
from reliamq_kafka.wire.admin import Log
from reliamq_kafka.wire.anchors import Anchor
from reliamq_kafka.wire.truncation import TruncationDetector


@pytest.mark.anyio
async def test_a_record_that_is_fetched_after_the_log_end_was_read_causes_no_loss_report():
    admin = Mock(read_batches=AsyncMock(return_value=b"no complete batch"))
    detector = TruncationDetector(admin, "orders")

    async def read_log_end_and_then_fetch(topic, partitions):
        detector.follow(0, Anchor(offset=5, leader_epoch=0, timestamp=0, checksum=0))
        return [Log(topic, 0, leader=1, first=0, end=5)]

    admin.logs = read_log_end_and_then_fetch

    # A real cluster cannot be made to interleave the two responses in this order.
    finder = StartFinder(admin, Mock(), "orders", "g", detector)
    finder.report_truncation = Mock()

    starts = await finder.find(AsyncMock(), [0], {0: (5, "")})

    assert list(starts) == [0]
    finder.report_truncation.assert_not_called()
