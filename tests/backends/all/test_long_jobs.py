"""A rebalance cancels no long job, and holds no other key behind one (C3, C7)."""

from __future__ import annotations

from pathlib import Path

import pytest

from reliamq import Reliamq, Settings
from tests.backends.all.long_jobs import ROUND_SECONDS, ROUNDS, UNDISTURBED, Workers, join_during_long_jobs
from tests.support.broker_app import Broker, make_app
from tests.support.memory_log import MemoryBroker

pytestmark = pytest.mark.anyio


@pytest.mark.full
async def test_partitions_keep_serving_while_long_jobs_delay_their_move(
    broker: Broker, topic: str, tmp_path: Path
) -> None:
    workers = Workers(lambda: make_app(broker, tmp_path, partitions=2), topic)

    assert await join_during_long_jobs(workers) == UNDISTURBED
    workers.check_order()


@pytest.mark.usefixtures("virtual_time")
async def test_the_embedded_broker_keeps_serving_beside_long_jobs(tmp_path: Path) -> None:
    workers = Workers(lambda: Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db")), "jobs")

    assert await join_during_long_jobs(workers) == UNDISTURBED
    workers.check_order()


@pytest.mark.usefixtures("virtual_time")
async def test_short_jobs_wait_at_most_until_a_job_counts_as_long() -> None:
    broker = MemoryBroker()
    workers = Workers(lambda: Reliamq(Settings(), backend=broker.backend(partitions=2)), "jobs")

    assert await join_during_long_jobs(workers, seconds=ROUNDS * ROUND_SECONDS + 1.5) == UNDISTURBED
    workers.check_order()
