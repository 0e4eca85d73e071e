"""Decides why a job may wait (C17), from the injected faults and the broker's data. It never asks a worker."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from math import inf
from zlib import crc32

from reliamq import Backoff, Delivery
from reliamq.logkit.codec import place_of, unpack_values
from reliamq.logkit.settings import LogSettings
from tests.support.memory_log import MemoryBroker
from tests.system.simulation.processes import Process

SETTINGS = LogSettings()
SESSION_SECONDS = SETTINGS.member_timeout_seconds
HEARTBEAT_SECONDS = SESSION_SECONDS / 10
LONGEST_HANDLER_SECONDS = 3
LIMIT_SECONDS = LONGEST_HANDLER_SECONDS + 2 * HEARTBEAT_SECONDS
"""A rebalance: the owner of a partition notices it, its handlers finish, and the next owner notices that."""
RETRY = Backoff(jitter=0)


class Causes:
    """Follows the faults and the handler calls.

    Args:
        broker: The broker.
        workers: A live view of the running workers.
        unreachable: A live view of the disconnected workers, which may include the broker.

    Attributes:
        starts: How many handler calls each key has had.
    """

    def __init__(self, broker: MemoryBroker, workers: Collection[Process], unreachable: Collection[object]) -> None:
        self.starts = Counter[int]()
        self._broker = broker
        self._workers = workers
        self._unreachable = unreachable
        self._calls: list[tuple[Process, int]] = []
        self._retry_at = defaultdict[int, float](lambda: -inf)
        self._last_callers: dict[int, Process] = {}
        self._isolated: set[int] = set()  # the keys whose next job may have to run in isolation (C4)
        self._healthy_at: dict[str, float] = {}
        self._lost_packet_at = defaultdict[str, float](lambda: -inf)

    @contextmanager
    def handling(self, worker: Process, key: int, delivery: Delivery) -> Iterator[None]:
        self.starts[key] += 1
        self._calls.append((worker, key))
        self._last_callers[key] = worker
        if not delivery.crashes:
            self._isolated.discard(key)

        try:
            yield
        except RuntimeError:
            self._retry_at[key] = time.monotonic() + RETRY.delay(delivery.attempt).total_seconds()
            raise
        finally:
            self._calls.remove((worker, key))

    def note_packet_loss(self, worker: Process | None) -> None:
        if worker is not None:
            self._lost_packet_at[worker.name] = time.monotonic()

    def of(self, key: int) -> str | None:
        """Return why the next job with a key may wait now, or None."""
        now = time.monotonic()
        healthy = {worker.name for worker in self._workers if self._is_healthy(worker)}
        self._healthy_at |= dict.fromkeys(healthy, now)
        self._isolated |= {each for each, worker in self._last_callers.items() if not self._is_healthy(worker)}
        calls = [(worker.name, each) for worker, each in self._calls if worker.name in healthy]

        if self._broker in self._unreachable or not healthy:
            self._isolated |= self._last_callers.keys()  # an expired session looks like a crash
            return "an outage"
        if now < self._retry_at[key]:
            return "a retry"
        if any(each == key for _, each in calls):
            return "a handler for its key"

        owners = self._owners_of(key)
        if any(now < self._healthy_at.get(name, now) + SESSION_SECONDS for name in owners - healthy):
            return "a takeover"
        if any(now < self._lost_packet_at[name] + HEARTBEAT_SECONDS for name in owners or healthy):
            return "a lost packet"
        if any(name in owners for name, _ in calls) and any(self._owners_of(each) == owners for each in self._isolated):
            return "the isolation of a job after a crash"
        return None

    def _is_healthy(self, worker: Process) -> bool:
        return not (worker.is_killed or worker.is_frozen or worker in self._unreachable)

    def _owners_of(self, key: int) -> set[str]:
        """Return the worker that has the partition of a key, or else all that may acquire it."""
        partition = crc32(str(key).encode()) % SETTINGS.shares
        members = unpack_values(self._broker.note_at(place_of("group", "jobs", "workers")))["members"]
        names = [name for name, entry in members.items() if partition in entry["shares"]] or members
        return {name.partition("-")[0] for name in names}
