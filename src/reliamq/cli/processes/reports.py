"""Carries health and metrics from the workers to their supervisor, which serves the probes and Prometheus.

A thread in each worker writes a report to a pipe every second. The metrics of a killed worker are kept.
"""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from reliamq.telemetry.health import HEARTBEAT_SECONDS, LIVENESS_TIMEOUT, Health
from reliamq.telemetry.registry import Snapshot, metrics_registry

__all__ = ["ReportCollector", "health_updates", "reporting_to"]

STARTUP_TIMEOUT_SECONDS = 300.0
"""How long a starting worker may miss its reports, because an import or loading a model can block all threads."""
READINESS_CHECKS = 25
"""How often the health of a process that is not ready is checked between two reports."""


@dataclass(slots=True)
class _WorkerState:
    """The last health report of one worker process, and its arrival time on the monotonic clock."""

    health: Health = field(default_factory=lambda: Health(not_ready=("it is starting",)))
    reported_at: float = field(default_factory=time.monotonic)

    def current_health(self) -> Health:
        """Return the last reported health, or a failure if the reports have stopped for too long."""
        silence = time.monotonic() - self.reported_at
        if silence <= (LIVENESS_TIMEOUT if self.health.started else STARTUP_TIMEOUT_SECONDS):
            return self.health

        reasons = (f"it has sent no heartbeat for {silence:.0f} s",)
        return Health(reasons, reasons)

    def read_reports(self, descriptor: int) -> None:
        """Read reports until the worker closes the pipe."""
        previous: Snapshot = {}
        with open(descriptor, "rb") as pipe:
            for line in pipe:
                if not line.endswith(b"\n"):  # the worker was killed in the middle of a write
                    continue

                (not_live, not_ready, started, *warnings), series = json.loads(line)
                self.health = Health(tuple(not_live), tuple(not_ready), started, tuple(warnings))
                self.reported_at = time.monotonic()

                numbers = {(metric, tuple(map(tuple, labels))): values for metric, labels, values in series}
                metrics_registry.merge_delta(numbers, previous)
                previous = numbers


class ReportCollector:
    """Keeps the last report of each worker.

    Args:
        supervisor_health: Returns the supervisor's own view of the broker.
    """

    def __init__(self, supervisor_health: Callable[[], Health]) -> None:
        self._supervisor_health = supervisor_health
        self._workers: dict[str, _WorkerState | None] = {}

    def health(self) -> Health:
        """Return the combined health of all workers. Thread-safe."""
        not_live: list[str] = []
        not_ready: list[str] = []
        warnings: list[str] = []
        for name, worker in sorted(self._workers.copy().items()):
            health = worker.current_health() if worker else Health(not_ready=("it has exited",))
            not_live += [f"{name}: {reason}" for reason in health.not_live]
            not_ready += [f"{name}: {reason}" for reason in health.not_ready]
            warnings += [f"{name}: {warning}" for warning in health.warnings]

        own = self._supervisor_health()
        return Health(tuple(not_live), (*not_ready, *own.not_ready), warnings=(*warnings, *own.warnings))

    @contextmanager
    def pipe_for(self, name: str) -> Iterator[int]:
        """Yield the write end of a pipe for a new worker process to inherit. After the block, a thread reads it."""
        read_end, write_end = os.pipe()
        try:
            yield write_end
        except BaseException:
            os.close(read_end)
            raise
        finally:
            os.close(write_end)

        worker = _WorkerState()
        self._workers[name] = worker
        threading.Thread(target=worker.read_reports, args=(read_end,), name=f"reports of {name}", daemon=True).start()

    def mark_exited(self, name: str) -> None:
        """Record that a worker process has exited. Its last reports still count toward the metrics."""
        self._workers[name] = None


@contextmanager
def reporting_to(descriptor: int, health: Callable[[], Health]) -> Iterator[None]:
    """Report to the supervisor every second during the `with` block, and once more at its end."""
    ended = threading.Event()

    def send_reports() -> None:
        # A broken pipe means that the supervisor was killed, which stops this process too
        with suppress(BrokenPipeError), open(descriptor, "w", encoding="ascii", buffering=1) as pipe:
            for current in health_updates(health, ended):
                pipe.write(_encode_report(current))
            pipe.write(_encode_report(health()))

    thread = threading.Thread(target=send_reports, name="reports", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join(HEARTBEAT_SECONDS)


def health_updates(health: Callable[[], Health], ended: threading.Event) -> Iterator[Health]:
    """Yield the health every second until `ended` is set, and also as soon as the process has become ready."""
    current = health()
    while not ended.is_set():
        yield current

        is_waiting = bool(current.not_ready)
        checks = READINESS_CHECKS if is_waiting else 1
        for _ in range(checks):
            if ended.wait(HEARTBEAT_SECONDS / checks) or not (current := health()).not_ready:
                break


def _encode_report(health: Health) -> str:
    series = [(*series, values) for series, values in metrics_registry.read().items()]
    return json.dumps([(health.not_live, health.not_ready, health.started, *health.warnings), series]) + "\n"
