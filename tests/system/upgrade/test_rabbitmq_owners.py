"""On RabbitMQ, a worker of 0.3 or older and today's workers agree on the owner of every partition."""

import os
import sys
import time

import anyio
import pytest

from reliamq.backends import open_backend
from reliamq.runtime.tasks import background_tasks
from reliamq.spi import GroupSpec, TopicSpec
from reliamq_rabbitmq.catalog.names import ledger_queue
from reliamq_rabbitmq.consuming.member_list import MAX_MISSED_HEARTBEATS
from tests.support.waiting import eventually
from tests.system.upgrade.conftest import url_of
from tests.system.upgrade.rabbitmq_consumer import consume_all
from tests.system.upgrade.released import BEFORE_0_4, environment

pytestmark = [pytest.mark.anyio, pytest.mark.full("upgrade"), pytest.mark.xdist_group("rabbitmq")]

TOPICS = "abcdef"  # so many that heartbeats which take turns would be too rare for a release


@pytest.mark.parametrize("release", BEFORE_0_4)
async def test_each_partition_has_one_owner_beside_a_release_and_after_it(rabbitmq, release):
    url = url_of("rabbitmq", rabbitmq)
    backend = open_backend(url)
    specs = [TopicSpec(topic, (GroupSpec("g"),), partitions=2) for topic in TOPICS]
    ledgers = [ledger_queue(topic, "g", partition) for topic in TOPICS for partition in range(2)]
    async with backend.storage() as storage:
        await storage.declare(specs)

    async def wait_until_todays_workers_own(count: int, seconds: float = 0) -> None:
        disagreed_at = time.monotonic()

        async def is_stable() -> bool:
            nonlocal disagreed_at
            members = [member for group in await status.read(specs) for member in group.members]
            owned = sum(len(member.shares) for member in members if f"-{os.getpid()}-" in member.name)
            if owned != count or any(queue.consumers != 1 for queue in await status.read_queues(ledgers)):
                disagreed_at = time.monotonic()
                return False
            return time.monotonic() - disagreed_at >= seconds

        await eventually(is_stable)

    command = [sys.executable, "-m", "tests.system.upgrade.rabbitmq_consumer", url, *TOPICS]
    async with backend.status() as status, background_tasks(consume_all(url, *TOPICS)):
        await wait_until_todays_workers_own(len(ledgers))

        async with await anyio.open_process(command, env=environment(release), stdout=None, stderr=None) as process:
            try:
                await wait_until_todays_workers_own(len(TOPICS))
                async with background_tasks(consume_all(url, *TOPICS)):
                    await wait_until_todays_workers_own(len(TOPICS), 3 * MAX_MISSED_HEARTBEATS)
                    process.kill()
                    await wait_until_todays_workers_own(len(ledgers))
            finally:
                if process.returncode is None:
                    process.kill()
