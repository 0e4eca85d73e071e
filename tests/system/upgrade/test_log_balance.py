"""A released worker follows when today's workers spread the partitions of many topics on a log-based broker."""

import subprocess
import sys
from collections import Counter
from contextlib import aclosing
from functools import partial

import pytest

from reliamq.backends import open_backend
from tests.support.many_topics import consuming, declare_topics, read_owners
from tests.support.waiting import eventually
from tests.system.upgrade.released import RELEASES, environment

pytestmark = [pytest.mark.anyio, pytest.mark.full("upgrade")]


@pytest.mark.parametrize("release", RELEASES[1:])
async def test_every_partition_has_one_owner_in_an_upgrade_and_its_rollback(release, postgresql_url):
    connect = partial(open_backend, postgresql_url)
    specs = await declare_topics(connect(), 6, partitions=1)
    command = [sys.executable, "-m", "tests.support.many_topics", postgresql_url, *(spec.name for spec in specs)]

    async def has_loads(*expected):
        return tuple(Counter((await read_owners(log, specs)).values()).values()) == expected

    async with aclosing(connect().make_log()) as log:
        with subprocess.Popen(command, env=environment(release)) as released:  # noqa: ASYNC220
            try:
                await eventually(partial(has_loads, 6))
                async with consuming(connect(), specs), consuming(connect(), specs):
                    await eventually(partial(has_loads, 2, 2, 2))
                await eventually(partial(has_loads, 6))
            finally:
                released.kill()
