"""Read-ahead follows the process's memory budget (C10)."""

from __future__ import annotations

import asyncio
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from redis import Redis

from reliamq.spi import Ack, Confirmation, Durability, GroupSpec, TopicSpec
from reliamq_redis.backend import RedisBackend
from reliamq_redis.catalog.names import PartitionKeys
from reliamq_redis.consuming.subscription import open_subscription
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.servers import Servers
from tests import ROOT
from tests.backends.redis.helpers import LEASE, deadline_in, declare, make_message, receive
from tests.backends.redis.test_partitions import pending, publish
from tests.support.servers.own_redis import OwnServer
from tests.support.servers.redis import RedisServers
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS, TIMEOUT_SECONDS
from tests.support.waiting import wait_until

pytestmark = pytest.mark.anyio

SIZE = 100_000
TOPICS = [f"topic-{number}" for number in range(100)]
PARTITIONS = [PartitionKeys(topic, number, "g") for topic in TOPICS for number in range(4)]
MESSAGES_PER_TOPIC = 80
"""800 MB in all."""


@pytest.fixture
def small_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave a partition room for about two large messages, and let no timer make it fetch."""
    monkeypatch.setattr("reliamq.runtime.read_ahead.BUFFER_BYTES", 8 * SIZE)
    monkeypatch.setattr("reliamq_redis.consuming.partition.seconds_until_turn", lambda name, interval: 3600.0)


@pytest.mark.usefixtures("small_budget")
async def test_large_messages_after_small_ones_stay_within_the_budget(
    servers: RedisServers, settings: RedisSettings
) -> None:
    topic = await declare(settings, "g", partitions=1)
    await publish(settings, topic, *["small"] * 20, *["x" * SIZE] * 30)

    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        await receive(consumer, 21)
        assert pending(servers, topic) < 30

        assert not any(delivery.redelivered for delivery in await receive(consumer, 29))  # without any settlement


@pytest.mark.usefixtures("small_budget")
async def test_a_crash_is_remembered_for_entries_that_the_next_owner_had_no_room_for(
    servers: RedisServers, settings: RedisSettings
) -> None:
    """C3 C4"""
    topic = await declare(settings, "g", partitions=1)
    keys = PartitionKeys(topic, 0, "g")
    await publish(settings, topic, *[str(number).ljust(SIZE) for number in range(20)])
    with servers.client(servers.primary) as primary:  # a consumer has read 15 entries, and crashed in the eighth
        ((_, entries),) = primary.xreadgroup("g", "lane", {keys.stream: ">"}, count=15)
        primary.hset(keys.attempts, entries[7][0], "0,0,1,0,0,0")
        primary.hset(keys.state, "member", "dead")

    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        assert not await consumer.settle([Ack(delivery) for delivery in await receive(consumer, 1)])
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        deliveries = await receive(consumer, 19)

    found = [(int(delivery.message.body), delivery.redelivered, delivery.crashes) for delivery in deliveries]
    assert found == [(number, number < 15, int(number == 7)) for number in range(1, 20)]


@pytest.mark.full
async def test_a_lease_is_renewed_while_its_fetch_waits_behind_others(
    settings: RedisSettings, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """With a backlog on many partitions, a busy worker can take longer than a lease to read all replies."""
    lease = timedelta(seconds=4)
    topic = await declare(settings, "g", partitions=1)
    await publish(settings, topic, "one")
    run = Servers.run
    delays = iter([lease.total_seconds() + 1])

    async def run_late(self: Servers, *arguments: Any, bulk: bool = False) -> Any:
        if bulk:
            await asyncio.sleep(next(delays, 0))
        return await run(self, *arguments, bulk=bulk)

    monkeypatch.setattr(Servers, "run", run_late)
    async with open_subscription(settings, topic, "g", lease) as consumer:
        await receive(consumer, 1)

    assert "acquiring it again" not in caplog.text


# --- A worker process -----------------------------------------------------------------------------------------------


@pytest.fixture
def server(tmp_path: Path) -> Iterator[OwnServer]:
    server = OwnServer(tmp_path / "server", "redis", "appendonly no\n")
    yield server
    server.process.kill()


async def store_backlog(backend: RedisBackend, specs: list[TopicSpec]) -> None:
    async with backend.storage() as storage:
        await storage.declare(specs)

    body = json.dumps({"text": "x" * SIZE})
    async with backend.publisher() as publisher:
        for topic in TOPICS:
            batch = [make_message(topic, body, f"{key}", type="Document") for key in range(MESSAGES_PER_TOPIC)]
            outcomes = await publisher.send(batch, deadline=deadline_in(TIMEOUT_SECONDS))
            assert all(isinstance(outcome, Confirmation) for outcome in outcomes)


@contextmanager
def worker_process(url: str, folder: Path) -> Iterator[int]:
    command = [sys.executable, "-m", "reliamq.cli.worker_process", "tests.backends.redis.backlog_service:app"]
    environment = {**os.environ, "RELIAMQ_BROKER": url, "RELIAMQ_DURABILITY": "development", "PYTHONPATH": str(ROOT)}
    with subprocess.Popen(command, cwd=folder, env=environment) as process:
        try:
            yield process.pid
        finally:
            process.kill()


def wait_until_buffers_are_full(client: Redis) -> None:
    """Wait until the worker has read from every partition, and has then renewed all leases twice."""
    wait_until(lambda: all(client.hget(keys.state, "writes") for keys in PARTITIONS), interval=0.5)

    def wait_for_renewals() -> None:
        before = {keys.state: client.hget(keys.state, "renewed") for keys in PARTITIONS}
        wait_until(lambda: all(client.hget(key, "renewed") != time for key, time in before.items()), interval=0.5)

    wait_for_renewals()
    wait_for_renewals()


@pytest.mark.full
@pytest.mark.parametrize("backlog", ["unread", "pending"])
async def test_a_worker_with_a_backlog_on_100_topics_stays_under_512_mib(
    server: OwnServer, tmp_path: Path, backlog: str
) -> None:
    """A pending backlog is what several workers leave behind for the first one that starts again."""
    url = f"redis://127.0.0.1:{server.port}"
    backend = RedisBackend(url, {"request_timeout_seconds": 60})
    specs = [TopicSpec(topic, (GroupSpec("g"),), durability=Durability.DEVELOPMENT) for topic in TOPICS]
    await store_backlog(backend, specs)

    with Redis("127.0.0.1", server.port) as client:
        if backlog == "pending":
            for keys in PARTITIONS:
                client.xreadgroup("g", "lane", {keys.stream: ">"})

        with worker_process(url, tmp_path) as pid:
            wait_until_buffers_are_full(client)
            (tmp_path / "go").touch()
            wait_until(
                lambda: all(is_drained(client, keys.stream) for keys in PARTITIONS), PROGRAM_TIMEOUT_SECONDS, interval=1
            )
            peak = peak_mib(pid)

    async with backend.status() as status:
        assert {(group.unfinished, group.dead_letters) for group in await status.read(specs)} == {(0, 0)}

    sys.stdout.write(f"peak: {peak} MiB\n")
    assert peak < 512


def is_drained(client: Redis, stream: str) -> bool:
    (group,) = client.xinfo_groups(stream)
    return group["lag"] == group["pending"] == 0


def peak_mib(pid: int) -> int:
    (kib,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(kib) // 1024
