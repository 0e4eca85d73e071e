"""Keeps a service on each broker under steady load, side by side. Each window is appended to `TIMELINE` as it ends."""

from __future__ import annotations

import json
import statistics
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass

import psutil
from tests.support.run import supervised_run
from tests.system.scale.deployment import LOGS
from tests.system.scale.traffic import repeating

from benchmarks.figures import Figures
from benchmarks.steady import flatness
from benchmarks.steady.service import ORDERS, WRONG_EFFECTS, Service

BROKERS = ("kafka", "rabbitmq", "redis")
TIMELINE = LOGS / "steady-timeline.jsonl"
BUSY = "CPU use of the machine, %"
CLIENTS = 16
SAMPLE_SECONDS = 15
MIN_FRACTION_OF_RATE = 0.5
"""A window with fewer effects had a stall, which the medians would hide."""


@dataclass(frozen=True)
class Load:
    """The size of a run. `rate` is in orders per second on each broker, and a window takes a minute."""

    topics: int
    rate: float
    warm_up_windows: int
    windows: int


REAL = Load(topics=30, rate=5, warm_up_windows=5, windows=60)
QUICK = Load(topics=3, rate=5, warm_up_windows=1, windows=1)


def _time_reference() -> float:
    started = time.thread_time()
    for number in range(300):
        json.loads(json.dumps({"number": number, "lines": sorted(map(str, range(10)))}))
    return 1000 * (time.thread_time() - started)


def _measure_window(services: Sequence[Service]) -> dict[str, float]:
    samples = Figures()

    def sample_speed() -> float:
        samples.add(flatness.REFERENCE, _time_reference())
        return 0.5

    started = time.monotonic()
    with repeating(sample_speed):
        for due in range(SAMPLE_SECONDS, 61, SAMPLE_SECONDS):
            for service in services:
                service.scrape()
                for label, value in service.sample():
                    samples.add(label, value)
            time.sleep(max(0, started + due - time.monotonic()))

    window = {label: statistics.fmean(values) for label, values in samples.items()}
    for service in services:
        window |= service.end_window()
    return window | {BUSY: psutil.cpu_percent()}


def _record(minute: int, window: Mapping[str, float]) -> None:
    with TIMELINE.open("a") as file:
        print(json.dumps({"minute": minute, **window}), file=file)

    memory = sum(value for label, value in window.items() if label.startswith(flatness.MEMORY))
    p50 = " / ".join(f"{value:.0f}" for label, value in window.items() if label.startswith(flatness.MEDIAN_LATENCY))
    print(f"minute {minute}: {window[BUSY]:.0f} % busy, {memory:.1f} MiB, p50 {p50} ms", flush=True)


def _measure_timeline(services: Sequence[Service], load: Load) -> Figures:
    timeline = Figures()
    TIMELINE.write_text("")
    with ExitStack() as stack:
        for service in services:
            stack.enter_context(service.traffic.steady(CLIENTS, load.rate, seed=service.name))

        for minute in range(1 - load.warm_up_windows, load.windows + 1):
            window = _measure_window(services)
            _record(minute, window)
            if minute > 0:
                for label, value in window.items():
                    timeline.add(label, value)
    return timeline


def run(load: Load) -> Figures:
    """Return the timeline and the violations. Raises `ProcessFailed` as soon as a process dies under load."""
    with supervised_run(), ExitStack() as stack:
        services = []
        for broker in BROKERS:
            print(f"starting {broker}", flush=True)
            services.append(Service(broker, load.topics, stack))

        figures = _measure_timeline(services, load)
        figures.violations += flatness.rises(figures)
        for service in services:
            figures.add(f"{WRONG_EFFECTS}: {service.name}", service.finish())
            if (fewest := min(figures[f"{ORDERS}: {service.name}"])) < MIN_FRACTION_OF_RATE * load.rate * 60:
                service.violations.append(f"only {fewest} orders took effect in one minute")
            figures.violations += [f"on {service.name}, {text}" for text in dict.fromkeys(service.violations)]
    return figures


def measure(quick: bool) -> Figures:
    return run(QUICK if quick else REAL)
