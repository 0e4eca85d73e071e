"""Neither marks nor the records of production relays refuse a failover."""

import anyio
import pytest

from reliamq.operations.environments.marking import mark_servers
from tests.backends.redis.topology import is_primary, monitored_pair
from tests.support.brokers import on_redis
from tests.support.environments import Shop, refused
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full]


async def test_production_continues_after_a_sentinel_failover_and_staging_is_refused(breakable, tmp_path, caplog):
    broker = on_redis(breakable)
    settings = {
        "profile": "production",
        "broker": breakable.sentinel_url,
        "backends": {"redis": broker.options},
        "durability": broker.durability,
    }
    old = Shop(tmp_path, "production", **settings)
    new = Shop(tmp_path, "production", **settings)
    await mark_servers(old.app)

    async with old.running():
        await old.add(1)
        await eventually(lambda: old.handled == [1])

        primary, replica = monitored_pair(breakable)
        primary.kill()
        await eventually(lambda: is_primary(breakable, replica))
        await anyio.to_thread.run_sync(breakable.start)  # a write needs a replica
        await anyio.to_thread.run_sync(breakable.wait_until_healthy)

        await old.add(2)
        await eventually(lambda: old.handled == [1, 2])
        async with new.running():
            await eventually(lambda: old.app.health().ready and new.app.health().ready)

    await new.process(3)
    assert "use another broker" not in caplog.text
    with refused("broker"):
        await Shop(tmp_path, "staging", **settings).open()
