"""Carries health and metrics from the workers to their supervisor, which answers probes and Prometheus.

A thread in each worker reports through a pipe every second.  If a worker is killed, the numbers it reported are kept.
"""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from reliamq.telemetry.health import BEAT_SECONDS, SILENT_SECONDS, Health
from reliamq.telemetry.registry import Numbers, tally

__all__ = ["Board", "reporting_to"]

STARTING_SECONDS = 300.0
"""A starting worker may be silent for this many seconds, because an import or loading a model can stop all threads."""


@dataclass(slots=True)
class _Process:
    """Holds the last report of one worker process.  heard_at: when the report arrived, in monotonic seconds."""

    health: Health = field(default_factory=lambda: Health(not_ready=("it is starting",)))
    heard_at: float = field(default_factory=time.monotonic)

    def judged(self) -> Health:
        """Return the health that the worker last reported, or "not live" if the worker has been silent for too long."""
        seconds = time.monotonic() - self.heard_at
        if seconds <= (SILENT_SECONDS if self.health.started else STARTING_SECONDS):
            return self.health
        why = (f"it has stood still for {seconds:.0f} s",)
        return Health(why, why)

    def read(self, descriptor: int) -> None:
        """Read reports until the worker closes the pipe."""
        before: Numbers = {}
        with open(descriptor, "rb") as pipe:
            # A line without a newline comes from a worker that was killed while writing
            for health, series in (json.loads(line) for line in pipe if line.endswith(b"\n")):
                self.health, self.heard_at = Health(tuple(health[0]), tuple(health[1]), health[2]), time.monotonic()
                numbers = {(metric, tuple(map(tuple, labels))): values for metric, labels, values in series}
                tally.take_over(numbers, before)
                before = numbers


class Board:
    """Keeps the last report of each worker.  own: a function that returns the supervisor's view of the broker."""

    def __init__(self, own: Callable[[], Health]) -> None:
        self._own, self._processes = own, dict[str, _Process | None]()

    def health(self) -> Health:
        """Return the health of all workers together.  Any thread may call this."""
        ended = Health(not_ready=("it has ended",))
        each = {name: one.judged() if one else ended for name, one in sorted(self._processes.copy().items())}
        not_live = [f"{name}: {why}" for name, health in each.items() for why in health.not_live]
        not_ready = [f"{name}: {why}" for name, health in each.items() for why in health.not_ready]
        return Health(tuple(not_live), (*not_ready, *self._own().not_ready))

    @contextmanager
    def pipe_for(self, name: str) -> Iterator[int]:
        """Yield the write end of a pipe for a new worker process to inherit.  A thread reads the worker's reports."""
        (ours, theirs), process = os.pipe(), _Process()
        threading.Thread(target=process.read, args=(ours,), name=f"reports of {name}", daemon=True).start()
        try:
            yield theirs
            self._processes[name] = process
        finally:
            os.close(theirs)

    def note_end(self, name: str) -> None:
        """Note that a worker process has ended.  Its last reports still count for the metrics."""
        self._processes[name] = None


@contextmanager
def reporting_to(descriptor: int, health: Callable[[], Health]) -> Iterator[None]:
    """Report to the supervisor every second while the `with` block runs, and once more at its end."""
    ended = threading.Event()

    def report_until_the_end() -> None:
        # If the pipe is broken, the supervisor was killed, and this process ends too
        with suppress(BrokenPipeError), open(descriptor, "w", encoding="ascii", buffering=1) as pipe:
            pipe.write(_report(health()))
            while not ended.wait(BEAT_SECONDS):
                pipe.write(_report(health()))
            pipe.write(_report(health()))

    thread = threading.Thread(target=report_until_the_end, name="reports", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join(BEAT_SECONDS)


def _report(health: Health) -> str:
    series = [(*series, values) for series, values in tally.read().items()]
    return json.dumps([(health.not_live, health.not_ready, health.started), series]) + "\n"
