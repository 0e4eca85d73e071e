"""A rebalance cancels no long job, and holds no other key behind one (C3, C7)."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import pytest

from reliamq import Reliamq, Settings
from reliamq.settings import WorkerSettings
from tests.backends.all.long_jobs import (
    ROUND_SECONDS,
    ROUNDS,
    UNDISTURBED,
    Workers,
    join_during_long_jobs,
    stop_during_long_job,
)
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


@pytest.mark.full
async def test_a_stopping_worker_keeps_only_the_partition_of_its_long_job(
    broker: Broker, topic: str, tmp_path: Path
) -> None:
    settings = make_app(broker, tmp_path, partitions=8).settings
    long_grace_period = settings.model_copy(update={"worker": WorkerSettings(stop_deadline=timedelta(hours=1))})
    workers = Workers(lambda: Reliamq(long_grace_period), topic)

    assert await stop_during_long_job(workers)
    workers.check_order()


@pytest.mark.usefixtures("virtual_time")
async def test_other_partitions_do_not_wait_for_the_grace_period_of_a_stopping_worker() -> None:
    broker = MemoryBroker()
    workers = Workers(lambda: Reliamq(Settings(), backend=broker.backend(partitions=8)), "jobs")

    assert await stop_during_long_job(workers)
    workers.check_order()
