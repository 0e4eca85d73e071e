"""On Redis, a release's workers and today's agree on the owner of every partition, in an upgrade and its rollback."""

import subprocess
import sys
from collections import Counter

import pytest

from reliamq.backends import open_backend
from reliamq.spi import GroupSpec, TopicSpec
from tests.support.servers.redis import RedisPair
from tests.support.waiting import eventually
from tests.system.upgrade.redis_consumer import TOPICS
from tests.system.upgrade.released import FIRST_RELEASE, RELEASE_0_3, environment

pytestmark = [pytest.mark.anyio, pytest.mark.full("upgrade"), pytest.mark.xdist_group("redis")]


@pytest.mark.parametrize("release", [FIRST_RELEASE, RELEASE_0_3])
async def test_the_released_rule_applies_while_a_released_worker_runs(redis: RedisPair, release: str) -> None:
    backend = open_backend(redis.url)
    specs = [TopicSpec(topic, (GroupSpec("g"),), partitions=4) for topic in TOPICS]
    async with backend.storage() as storage:
        await storage.declare(specs)

    def start(version: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "tests.system.upgrade.redis_consumer", redis.url]
        return subprocess.Popen(command, env=environment(version), stdin=subprocess.PIPE)

    async def all_topics_have(*shares: tuple[int, ...]) -> bool:
        return {tuple(member.shares for member in group.members) for group in await status.read(specs)} == {shares}

    async def is_even() -> bool:
        members = [member for group in await status.read(specs) for member in group.members]
        return list(Counter(member.name.split()[2] for member in members for _ in member.shares).values()) == [8, 8, 8]

    async with backend.status() as status:
        with start(release) as old:
            await eventually(lambda: all_topics_have((0, 1, 2, 3)))

            with start("today"), start("today"), start("today"):
                await eventually(lambda: all_topics_have((0,), (1,), (2,), (3,)))

                old.communicate()
                await eventually(is_even)

                with start(release):
                    await eventually(lambda: all_topics_have((0,), (1,), (2,), (3,)))
