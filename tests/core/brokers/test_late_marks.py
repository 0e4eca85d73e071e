"""A second broker that is down at startup is checked when it first responds."""

import anyio
import pytest
from redis import Redis

from reliamq import ConfigurationError
from reliamq.operations.environments.marking import mark_servers
from tests.support.environments import Shop
from tests.support.local_app import Order
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.server, pytest.mark.full]


@pytest.mark.parametrize("setting", ["previous_broker", "brokers"])
async def test_a_marked_broker_that_responds_late_is_not_changed(tmp_path, remote, setting) -> None:
    await mark_servers(Shop(tmp_path, "production", broker=remote.url, durability="development").app)

    value = {"events": remote.url} if setting == "brokers" else remote.url
    staging = Shop(tmp_path, "staging", durability="development", profile="production", **{setting: value})
    events = staging.app.topic("events", Order, broker="events" if setting == "brokers" else None)

    @staging.app.handler(events, group="trial", effects="repeatable")
    async def ignore(order: Order) -> None: ...

    async def run_until_refused() -> None:
        remote.proxy.refuse()
        async with staging.running():
            await staging.add(1)
            await anyio.sleep(1)
            remote.proxy.heal()
            await anyio.sleep(TIMEOUT_SECONDS)

    with Redis("127.0.0.1", remote.server.port) as client:
        before = {key: client.dump(key) for key in client.scan_iter()}
        with pytest.raises(ExceptionGroup) as raised:
            await run_until_refused()

        assert raised.group_contains(ConfigurationError, match="belongs to environment 'production'")
        assert {key: client.dump(key) for key in client.scan_iter()} == before
