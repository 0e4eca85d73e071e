"""The open-file limit is named at startup and in connection errors, and the server is not blamed for it."""

from __future__ import annotations

import resource
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import anyio
import psutil
import pytest

from reliamq import BrokerUnavailable, ConfigurationError, Reliamq
from reliamq.backends import open_backend
from reliamq.settings import Settings
from reliamq.spi import Durability, TopicSpec
from tests.support.broker_app import Broker, Order, running_worker
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.redis import RedisServers
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


@contextmanager
def open_file_limit(spare: int) -> Iterator[int]:
    """Lower this process's limit so that about `spare` more files can be opened, and yield the limit."""
    original = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = psutil.Process().num_fds() + spare
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, original[1]))
    try:
        yield limit
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, original)


@contextmanager
def no_free_descriptors() -> Iterator[int]:
    with open_file_limit(spare=0) as limit:
        files = []
        with suppress(OSError):
            while True:
                files.append(Path("/dev/null").open("rb"))  # noqa: SIM115
        try:
            yield limit
        finally:
            for file in files:
                file.close()


def app_with_groups(url: str, count: int) -> Reliamq:
    app = Reliamq(Settings(broker=url, durability=Durability.DEVELOPMENT))
    topic = app.topic(f"files-{uuid.uuid4()}", Order)

    async def handle(order: Order) -> None:
        pass

    for number in range(count):
        app.handler(topic, group=f"group-{number}", effects="repeatable")(handle)
    return app


async def test_a_process_without_free_descriptors_does_not_blame_the_server(broker: Broker) -> None:
    async def connect() -> None:
        async with open_backend(broker.url_with()).storage() as storage:
            await storage.declare([TopicSpec(f"files-{uuid.uuid4()}", durability=Durability.DEVELOPMENT)])

    await connect()  # the server is running, and its client is imported

    with pytest.raises(BrokerUnavailable) as refused, no_free_descriptors() as limit:
        await connect()

    assert refused.value.detail.startswith(f"this process has too many open files (the limit is {limit})")


async def test_a_server_that_is_down_is_not_blamed_on_the_limit() -> None:
    with pytest.raises(BrokerUnavailable) as refused:
        async with open_backend(f"kafka://{CLOSED_ADDRESS}").storage():
            pass

    assert "open files" not in str(refused.value)


@pytest.mark.parametrize("scheme", ["kafka", "redis+cluster"])
async def test_a_worker_does_not_start_if_its_subscriptions_cannot_fit(scheme: str) -> None:
    app = app_with_groups(f"{scheme}://{CLOSED_ADDRESS}", 50)
    assert app.backend

    with (
        pytest.raises(ConfigurationError) as refused,
        open_file_limit(spare=30) as limit,
        anyio.fail_after(TIMEOUT_SECONDS),
    ):
        await app.run_worker(anyio.Event())

    assert f"50 subscriptions (one for each topic and group), but its limit is {limit}" in str(refused.value)


@pytest.mark.xdist_group("redis")
@pytest.mark.full
async def test_a_worker_warns_if_its_subscriptions_may_not_fit(
    redis: RedisServers, caplog: pytest.LogCaptureFixture
) -> None:
    app = app_with_groups(redis.cluster_url, 1)

    async with app:
        with open_file_limit(spare=60) as limit:
            async with running_worker(app):
                await eventually(lambda: app.health().ready)

    assert f"but its limit is {limit}; raise the open-file limit" in caplog.text
