"""Each Kafka partition has one owner through an upgrade and its rollback, whichever version leads the group."""

import subprocess
import sys
from contextlib import ExitStack
from urllib.parse import urlencode

import pytest

from reliamq_kafka.backend import KafkaBackend
from tests.backends.kafka.test_many_topics import declare, wait_for_owners
from tests.system.upgrade.released import RELEASES, environment


@pytest.mark.anyio
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.full("upgrade")
@pytest.mark.xdist_group("kafka")
async def test_released_and_new_workers_agree_on_the_owners(release, kafka):
    url = f"{kafka.url}?{urlencode(kafka.options)}"
    backend = KafkaBackend(url)
    specs = await declare(backend, 2, partitions=3)
    command = [sys.executable, "-m", "tests.system.upgrade.kafka_member", url, *(spec.name for spec in specs)]
    running = []

    def start(version):
        return subprocess.Popen(command, stdin=subprocess.PIPE, env=environment(version))

    with ExitStack() as stack:
        for version in (release, "today", "today", release):
            running.append(stack.enter_context(start(version)))
            await wait_for_owners(backend, specs, len(running))

            if len(running) == 2:
                running.pop(0).stdin.close()
                await wait_for_owners(backend, specs, 1)
