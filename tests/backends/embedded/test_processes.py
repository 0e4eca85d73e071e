"""Many processes on one file, and processes that are killed."""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from datetime import timedelta
from itertools import chain, groupby
from pathlib import Path

import anyio
import pytest

from reliamq.parts._write_lock import WriteLock
from reliamq.spi import Ack
from reliamq_embedded.backend import EmbeddedBackend
from tests.support.tiers import full, soak
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS, TIMEOUT_SECONDS

from .conftest import LEASE, Clock, declare, message, publish, receive, texts

pytestmark = pytest.mark.anyio
SCRIPT = Path(__file__).with_name("process.py")


class Process(subprocess.Popen[bytes]):
    """`process.py` with arguments."""

    def __init__(self, *arguments: object) -> None:
        super().__init__(
            [sys.executable, "-W", "error", str(SCRIPT), *map(str, arguments)],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )

    def reports(self) -> Iterator[list[object]]:
        """Yield the reports until the process exits."""
        assert self.stdout is not None
        for line in self.stdout:
            if line.endswith(b"\n"):
                yield json.loads(line)

    def finished(self) -> list[list[object]]:
        """Wait for a successful exit, and return all reports."""
        output, errors = self.communicate(timeout=PROGRAM_TIMEOUT_SECONDS)
        assert self.returncode == 0, errors.decode()
        assert errors == b""
        return [json.loads(line) for line in output.splitlines()]

    def killed(self) -> list[list[object]]:
        """Send SIGKILL, and return the remaining reports."""
        assert self.stdout is not None
        self.kill()
        with self:  # communicate() would skip the lines that reports() has buffered
            output = self.stdout.read()
        return [json.loads(line) for line in output.splitlines(keepends=True) if line.endswith(b"\n")]


def declared(url: str) -> EmbeddedBackend:
    backend = EmbeddedBackend(url)
    anyio.run(declare, backend)
    return backend


@pytest.mark.parametrize("count", [3, *soak(8)])
@pytest.mark.full
def test_concurrent_processes_lose_duplicate_and_reorder_nothing(file_url: str, tmp_path: Path, count: int) -> None:
    declared(file_url)
    consumers = [Process("consume", file_url, 60, "settle") for _ in range(count)]
    publishers = [Process("publish", file_url, f"p{number}", 300, 5) for number in range(count)]
    confirmed = [id_ for process in publishers for line in process.finished() for id_ in line]
    (tmp_path / "finished").touch()
    delivered = [report for process in consumers for line in process.finished() if line != ["ready"] for report in line]
    assert len(confirmed) == count * 300
    assert sorted(id_ for id_, *_ in delivered) == sorted(confirmed)  # type: ignore[misc]  # JSON
    chronological = sorted(delivered, key=lambda report: (report[1], report[3]))  # type: ignore[index]  # JSON
    for key, reports in groupby(chronological, key=lambda report: report[1]):  # type: ignore[index]  # JSON
        numbers = [report[2] for report in reports]  # type: ignore[index]  # JSON
        for parity in (0, 1):  # a publisher's two tasks send every other batch
            of_task = [number for number in numbers if number // 5 % 2 == parity]
            assert of_task == sorted(of_task), key


@pytest.mark.parametrize("seed", [*full(0, 1), *soak(2, 3)])
def test_confirmed_messages_survive_a_killed_publisher(file_url: str, seed: int) -> None:
    backend = declared(file_url)
    process = Process("publish", file_url, "p", 1_000_000, random.Random(seed).choice([1, 16, 200]))
    confirmed: list[object] = []
    for line in process.reports():
        confirmed += line
        if len(confirmed) > 300 * (seed + 1):
            break
    confirmed += chain.from_iterable(process.killed())

    async def all_ids() -> list[object]:
        ids: list[object] = []
        async with backend.subscription("orders", "g", lease=LEASE) as consumer:
            while deliveries := await receive(consumer, 2_000):
                ids += [delivery.message.id for delivery in deliveries]
                assert list(await consumer.settle([Ack(delivery) for delivery in deliveries])) == []
        return ids

    stored = anyio.run(all_ids)
    assert len(stored) == len(set(stored))
    assert set(confirmed) <= set(stored)
    assert len(stored) <= len(confirmed) + 400, "at most the two batches that were in flight"


@pytest.mark.full
def test_the_messages_of_a_killed_consumer_are_redelivered_after_its_lease(file_url: str, clock: Clock) -> None:
    clock.now = time.time()
    backend = EmbeddedBackend(file_url, clock=clock)
    anyio.run(declare, backend)

    async def fill() -> None:
        async with backend.publisher() as publisher:
            await publish(publisher, *(message(str(number), "k") for number in range(10)))

    async def drain() -> list[tuple[str, bool, int]]:
        async with backend.subscription("orders", "g", lease=LEASE) as consumer:
            clock.now = time.time()
            assert texts(await receive(consumer)) == [], "the dead consumer's lease has not expired"
            clock.advance(601)
            redelivered = await consumer.receive(10, max_bytes=1 << 20, wait=timedelta(seconds=30))
        return [(delivery.message.body.decode(), delivery.redelivered, delivery.attempt) for delivery in redelivered]

    anyio.run(fill)
    process = Process("consume", file_url, 600, "keep")
    reports = process.reports()
    assert next(reports) == ["ready"]
    assert len(next(reports)) == 10
    process.killed()
    assert anyio.run(drain) == [(str(number), True, 1) for number in range(10)]


@pytest.mark.full
def test_a_writer_that_is_killed_in_a_transaction_does_not_block_other_writers(file_url: str) -> None:
    backend = declared(file_url)

    async def cycle() -> None:
        async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
            for round_ in range(4):
                process = Process("publish", file_url, f"p{round_}", 1_000_000, 200)
                next(process.reports())
                process.killed()
                await publish(publisher, message(f"after {round_}"))
                while deliveries := await receive(consumer, 5_000):
                    await consumer.settle([Ack(delivery) for delivery in deliveries])

    anyio.run(cycle)


@pytest.mark.full
def test_a_forked_child_opens_its_own_connection(file_url: str) -> None:
    backend = declared(file_url)

    async def all_bodies() -> list[str]:
        async with backend.subscription("orders", "g", lease=LEASE) as consumer:
            return [delivery.message.id for delivery in await receive(consumer)]

    Process("fork", file_url).finished()
    assert anyio.run(all_bodies) == ["before-0", "child-0", "after-0"]


def test_a_forked_child_does_not_keep_the_write_lock_of_its_killed_parent(tmp_path: Path) -> None:
    script = f"""
import os, time
from reliamq.parts._write_lock import WriteLock
with WriteLock({str(tmp_path / "broker.db")!r}).held():
    if os.fork() == 0:
        time.sleep(600)
        os._exit(0)
    print("held", flush=True)
    time.sleep(600)
"""
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE, start_new_session=True) as parent:
        assert parent.stdout is not None
        assert parent.stdout.readline() == b"held\n"
        parent.kill()
        taken = threading.Event()

        def take() -> None:
            with WriteLock(str(tmp_path / "broker.db")).held():
                taken.set()

        threading.Thread(target=take, daemon=True).start()
        try:
            assert taken.wait(TIMEOUT_SECONDS)
        finally:
            os.killpg(parent.pid, signal.SIGKILL)
