"""The consumers of a worker take turns with their heartbeats, until one of them rebalances."""

import time
from itertools import pairwise

import anyio
import pytest

from reliamq.runtime.tasks import background_tasks
from reliamq_kafka.consuming.heartbeats import ALERT_SECONDS, HeartbeatTurns
from reliamq_kafka.settings import read_settings

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]

INTERVAL = 0.5


async def send_heartbeats(turns: HeartbeatTurns, times: list[float]) -> None:
    """Wait as aiokafka does, for whatever remains of its interval."""
    number = turns.new_number()
    while True:
        times.append(time.monotonic())
        await anyio.sleep(0.01)
        await turns.wait(number)
        await anyio.sleep(max(0, times[-1] + INTERVAL - time.monotonic()))


def longest_gap(times: list[float]) -> float:
    return max(later - earlier for earlier, later in pairwise(sorted(times)))


@pytest.mark.parametrize(("consumers", "period"), [(1, INTERVAL), (2, 2 * INTERVAL), (30, 6 * INTERVAL)])
async def test_a_worker_hears_of_a_rebalance_as_early_as_a_single_consumer(consumers: int, period: float) -> None:
    turns = HeartbeatTurns(read_settings("kafka://127.0.0.1:1", {}), lambda: consumers)
    sent = [[] for _ in range(consumers)]

    async with background_tasks(*(send_heartbeats(turns, times) for times in sent)):
        await anyio.sleep(20)
        assert longest_gap([at for times in sent for at in times[2:]]) == pytest.approx(INTERVAL, abs=0.05)
        assert all(longest_gap(times[2:]) == pytest.approx(period, abs=0.05) for times in sent)

        alerted_at = time.monotonic()
        turns.alert()
        await anyio.sleep(ALERT_SECONDS)
        assert all(longest_gap([alerted_at, *(at for at in times if at > alerted_at)]) < 0.55 for times in sent)
