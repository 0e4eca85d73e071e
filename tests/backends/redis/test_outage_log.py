"""A consumer's log while the server is down."""

import logging
from datetime import timedelta
from pathlib import Path

import anyio
import pytest

from reliamq.spi import Ack, BrokerUnavailable, Durability
from reliamq_redis.consuming.subscription import open_subscription
from reliamq_redis.settings import read_settings
from tests.backends.redis.helpers import LEASE, declare, make_message, outcomes_of, publishing, receive
from tests.support.servers.restorable_redis import run_restorable_redis
from tests.support.waiting import eventually

pytestmark = [pytest.mark.server, pytest.mark.anyio]

STREAMS = 16


@pytest.mark.full
async def test_the_streams_of_a_group_share_their_warnings(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with run_restorable_redis(tmp_path) as broker:
        settings = read_settings(broker.url, {"partitions": STREAMS})
        topic = await declare(settings, "g", durability=Durability.FSYNCED)

        # The consumer has acquired every partition once it has received these
        messages = [make_message(topic, "", f"key {number}") for number in range(10 * STREAMS)]
        async with publishing(settings) as publisher:
            await outcomes_of(publisher, messages)

        async with open_subscription(settings, topic, "g", LEASE) as consumer:
            await consumer.settle([Ack(delivery) for delivery in await receive(consumer, len(messages))])

            await anyio.to_thread.run_sync(broker.server.process.kill)
            with pytest.raises(BrokerUnavailable):
                await consumer.receive(1, max_bytes=1 << 20, wait=timedelta(seconds=60))

            await eventually(lambda: "the broker" in caplog.text)  # the partitions' tasks log independently

    warnings = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert len(warnings) < STREAMS
    assert any("the broker" in warning for warning in warnings)
