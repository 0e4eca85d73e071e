"""During a deploy, one consumer of a worker sends frequent heartbeats, and alerts the others when a worker leaves."""

from unittest.mock import Mock

import anyio
import pytest

from reliamq_redis.consuming.pace import DEPLOY_SECONDS, LEAVING_SECONDS, HeartbeatPace

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


@pytest.fixture
def consumers():
    return [Mock() for _ in range(4)]


def record_all(pace, consumers, size):
    for consumer in consumers:
        pace.record_size(consumer, size)


def frequent_ones(pace, consumers):
    return [consumer for consumer in consumers if pace.heartbeats_per_interval(consumer) > 1]


async def test_one_consumer_watches_for_a_while_after_a_worker_has_joined(consumers):
    pace = HeartbeatPace()
    record_all(pace, consumers, 1)
    assert not frequent_ones(pace, consumers)

    record_all(pace, consumers, 2)
    assert len(frequent_ones(pace, consumers)) == 1

    await anyio.sleep(DEPLOY_SECONDS + 1)
    assert not frequent_ones(pace, consumers)


async def test_a_leaving_worker_wakes_the_others_once_and_they_watch_until_they_see_it_too(consumers):
    first, second, unaffected, alone = consumers
    pace = HeartbeatPace()
    record_all(pace, [first, second, unaffected], 3)
    pace.record_size(alone, 1)
    await anyio.sleep(DEPLOY_SECONDS + 1)

    pace.record_size(first, 2)
    assert frequent_ones(pace, consumers) == [second, unaffected]

    pace.record_size(second, 2)
    assert frequent_ones(pace, consumers) == [unaffected]
    assert [consumer.call_count for consumer in consumers] == [0, 1, 1, 0]

    await anyio.sleep(LEAVING_SECONDS + 1)
    assert not frequent_ones(pace, consumers)
