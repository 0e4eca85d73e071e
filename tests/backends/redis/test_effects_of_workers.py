"""Effects under leases on Redis, through applications and their workers (I1, I3).

Two applications with separate in-memory brokers simulate two workers that receive the same message at the same time.
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from datetime import timedelta
from pathlib import Path

import anyio
import pytest
from pydantic import BaseModel

from reliamq import Backoff, Delivery, FencingToken, Reliamq, Topic
from reliamq.settings import Settings, WorkerSettings
from reliamq.spi import ProcessedId
from reliamq_redis.catalog.names import lease_of
from tests import ROOT
from tests.support.broker_app import running_worker
from tests.support.servers.redis import RedisServers
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
TARGET = "tests.backends.redis.leased_service:app"


class Parcel(BaseModel):
    number: int


@pytest.fixture
def topic() -> str:
    return f"test-{uuid.uuid4()}"


def make_app(servers: RedisServers, *, lease: float = 30, url: str | None = None) -> Reliamq:
    """Create an application with a private broker, and with leases on Redis."""
    return Reliamq(
        Settings(
            broker=f"memory://{uuid.uuid4()}",
            leases=url or servers.url,
            worker=WorkerSettings(lease=timedelta(seconds=lease)),
        )
    )


class Worker:
    """An application with one handler.

    Attributes:
        tokens: The fencing token of each call of the handler.
        attempts: The attempt number of each call.
        sent: The number of completed calls.
        may_finish: The handler waits for this event.
    """

    def __init__(self, servers: RedisServers, topic: str, *, lease: float = 30, url: str | None = None) -> None:
        self.app = make_app(servers, lease=lease, url=url)
        self.tokens = list[int]()
        self.attempts = list[int]()
        self.sent = 0
        self.may_finish = anyio.Event()
        self.parcels: Topic[Parcel] = self.app.topic(topic, Parcel)

        @self.app.handler(self.parcels, group="g", effects="lease", retry=Backoff(attempts=2))
        async def send(parcel: Parcel, token: FencingToken, delivery: Delivery) -> None:
            self.tokens.append(token.value)
            self.attempts.append(delivery.attempt)
            await self.may_finish.wait()
            self.sent += 1

    async def is_idle(self) -> bool:
        return [group.unfinished for group in (await self.app.status()).groups] == [0]


@asynccontextmanager
async def running_workers(*workers: Worker) -> AsyncIterator[None]:
    async with AsyncExitStack() as stack:
        for worker in workers:
            await stack.enter_async_context(worker.app)
            await stack.enter_async_context(running_worker(worker.app))
        yield


@pytest.mark.full
async def test_only_one_of_two_workers_with_the_same_message_applies_its_effect(
    servers: RedisServers, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    """I1"""
    workers = [Worker(servers, topic, lease=5) for _ in range(2)]
    async with running_workers(*workers):
        for worker in workers:
            await worker.parcels.publish(Parcel(number=1), id="the same")
        await eventually(lambda: "in progress elsewhere" in caplog.text)
        await anyio.sleep(5.5)  # only a renewal keeps the lease for this long
        assert sum(len(worker.tokens) for worker in workers) == 1
        for worker in workers:
            worker.may_finish.set()
        for worker in workers:
            await eventually(worker.is_idle)

    assert sorted((len(worker.tokens), worker.sent) for worker in workers) == [(0, 0), (1, 1)]


@pytest.mark.full
async def test_a_worker_that_lost_its_lease_is_cancelled(
    servers: RedisServers, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    """I3: another worker applies the effect, with a larger token."""
    late, successor = workers = [Worker(servers, topic, lease=5) for _ in range(2)]
    successor.may_finish.set()
    async with running_workers(*workers):
        await late.parcels.publish(Parcel(number=1), id="the same")
        await eventually(lambda: len(late.tokens) == 1)
        await successor.parcels.publish(Parcel(number=1), id="the same")
        await eventually(lambda: "in progress elsewhere" in caplog.text)

        def is_taken_over() -> bool:  # simulates a long pause of the first worker
            end_lease(servers, ProcessedId(topic, "g", "Parcel", "the same"))
            return successor.sent > 0

        await eventually(is_taken_over)
        await eventually(lambda: "LeaseLost" in caplog.text)
        await eventually(late.is_idle)

    assert (late.sent, successor.sent) == (0, 1)
    assert len(late.tokens) == len(successor.tokens) == 1
    assert successor.tokens > late.tokens


def end_lease(servers: RedisServers, effect_id: ProcessedId) -> None:
    with servers.client(servers.primary) as primary:
        if primary.hexists(lease_of(effect_id), "until"):
            primary.hset(lease_of(effect_id), "until", 0)


@pytest.mark.full
async def test_no_effect_starts_and_no_attempt_counts_while_the_store_is_unavailable(
    servers: RedisServers, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    """I3"""
    caplog.set_level(logging.DEBUG, "reliamq.consuming")  # repetitions are not warnings
    worker = Worker(servers, topic, url=f"{servers.url}?request_timeout_seconds=2")
    worker.may_finish.set()
    async with running_workers(worker):
        await worker.parcels.publish(Parcel(number=0))
        await eventually(lambda: worker.sent == 1)
        servers.primary.pause()
        try:
            await worker.parcels.publish(Parcel(number=1))
            await eventually(lambda: caplog.text.count("the lease store cannot be used") >= 3)
            assert len(worker.tokens) == 1
        finally:
            servers.primary.resume()
        await eventually(lambda: worker.sent == 2)
        async with worker.app.dead_letters() as dead_letters:
            assert await dead_letters.list() == []

    assert worker.attempts == [1, 1]


@pytest.mark.soak
async def test_a_worker_process_that_was_stopped_past_its_lease_changes_nothing(
    servers: RedisServers, topic: str, tmp_path: Path
) -> None:
    """I3: its token is rejected, it logs the lost lease, and the message is not handled a third time."""
    service = LeasedService(servers, tmp_path, topic)
    async with Reliamq(Settings(broker=service.environment["RELIAMQ_BROKER"])) as app:
        parcels = app.topic(topic, Parcel, groups=["g"])
        await app.declare()
        await parcels.publish(Parcel(number=1))
        with service.worker("late") as late:
            await eventually(lambda: len(service.events("started")) == 1)
            late.send_signal(signal.SIGSTOP)
            with service.worker("successor"):
                await eventually(lambda: len(service.events("sent")) == 1)
                late.send_signal(signal.SIGCONT)
                await eventually(lambda: service.has_lost_lease("late"))
                await anyio.sleep(5)  # long enough for a third attempt

    (first_token, first_pid), (second_token, second_pid) = service.events("started")
    assert second_token > first_token
    assert second_pid != first_pid
    assert accepted(service.events("sent")) == 1


def accepted(events: list[tuple[int, int]]) -> int:
    """Count the calls that a service would accept if it rejected tokens below the largest that it has seen."""
    seen = count = 0
    for token, _ in events:
        if token >= seen:
            seen = token
            count = count + 1
    return count


class LeasedService:
    """Worker processes of `tests.backends.redis.leased_service`."""

    def __init__(self, servers: RedisServers, folder: Path, topic: str) -> None:
        self.folder = folder
        self.environment = {
            **os.environ,
            "SERVICE_FOLDER": str(folder),
            "SERVICE_TOPIC": topic,
            "RELIAMQ_BROKER": f"{servers.url}?partitions=1&member_timeout_seconds=4",
            "RELIAMQ_LEASES": servers.url,
            "RELIAMQ_WORKER__LEASE": "3s",
            "PYTHONPATH": str(ROOT),
        }

    @contextmanager
    def worker(self, name: str) -> Iterator[subprocess.Popen[bytes]]:
        command = [sys.executable, "-m", "reliamq.cli.worker_process", TARGET]
        with (self.folder / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(command, cwd=self.folder, env=self.environment, stdout=log, stderr=log)
        try:
            yield process
        finally:
            process.send_signal(signal.SIGCONT)
            process.send_signal(signal.SIGTERM)
            process.wait(TIMEOUT_SECONDS)

    def events(self, kind: str) -> list[tuple[int, int]]:
        """Return the token and the process of each line."""
        path = self.folder / "events"
        lines = [line.split() for line in path.read_text().splitlines()] if path.exists() else []
        return [(int(token), int(process)) for event, token, process in lines if event == kind]

    def has_lost_lease(self, name: str) -> bool:
        """Return whether a worker logged the loss of its lease on the effect or on the message."""
        log = (self.folder / f"{name}.log").read_text()
        return "LeaseLost" in log or "lease of message" in log
