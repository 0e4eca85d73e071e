"""What metrics and traces cost: ``python -m benchmarks.telemetry URL [--turns N] [--before FOLDER]``.

Each way to run is a process of its own, because an SDK can be set up only once.  All stay up and take short turns, so
that whatever else the machine does meets them alike.  The handler does nothing, so real applications lose less.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import itertools
import logging
import os
import random
import statistics
import subprocess
import sys
import uuid
from collections.abc import Awaitable, Mapping
from contextlib import ExitStack

import anyio

from benchmarks import ours
from benchmarks.embedded import Order
from benchmarks.measuring import TURN, Clock, Reading, Send, call_side_by_side

WAYS = ("nothing", "--metrics", "SDK metrics", "traces at 1 %", "traces, new ones")


def switch_on(way: str) -> None:
    if way == "--metrics":
        from reliamq.telemetry.prometheus import ReliamqCollector

        ReliamqCollector()
    elif way == "SDK metrics":
        from opentelemetry import metrics
        from opentelemetry.sdk.metrics import MeterProvider, export

        metrics.set_meter_provider(MeterProvider([export.InMemoryMetricReader()]))
    elif way.startswith("traces"):
        from opentelemetry import trace
        from opentelemetry.sdk.trace import TracerProvider, export as span_export, sampling

        provider = TracerProvider(sampling.ParentBasedTraceIdRatio(0.01))
        nowhere = span_export.ConsoleSpanExporter(out=open(os.devnull, "w"), formatter=lambda span: "")  # noqa: SIM115
        provider.add_span_processor(span_export.BatchSpanProcessor(nowhere))
        trace.set_tracer_provider(provider)


def in_requests(send: Send, way: str) -> Send:
    """Publish each message in the context of another request.  With "new ones" there are no traces of requests."""
    from opentelemetry import context, trace

    tracer = trace.NoOpTracer() if way == "traces, new ones" else trace.get_tracer("requests")
    requests = itertools.cycle([trace.set_span_in_context(tracer.start_span("request")) for _ in range(TURN)])

    def send_in_request(number: int) -> Awaitable[object]:
        context.attach(next(requests))
        return send(number)

    return send_in_request


async def contest(url: str, turns: int, way: str) -> None:
    """Publish in turns, then consume in turns.  A line of input begins a turn, and a line of output ends it."""
    topic, stop, gate, clock = f"bench-{uuid.uuid4()}", anyio.Event(), asyncio.Event(), Clock(0)
    async with ours.publishing(url, topic) as plainly:
        send = in_requests(plainly, way)
        await call_side_by_side(TURN, send)  # what is prefetched after the last turn
        gc.freeze()  # as ``reliamq run`` and ``reliamq relay`` do
        for _ in range(turns):
            await asyncio.to_thread(input)
            tell(await call_side_by_side(TURN, send))
    app, orders = ours.make(url, topic)

    @app.handler(orders, group=ours.GROUP, effects="repeatable")
    async def handle(order: Order) -> None:
        if not gate.is_set():
            await gate.wait()
        clock.handled()
        if clock.finished.is_set() and not stop.is_set():
            gate.clear()

    async with anyio.create_task_group() as tasks:
        for turn in range(turns):
            await asyncio.to_thread(input)
            if not turn:
                tasks.start_soon(app.run_worker, stop)
            clock = Clock(TURN - 20)  # lanes that were woken go on
            gate.set()
            await clock.finished.wait()
            await asyncio.sleep(0.05)  # until it has fetched ahead
            tell(clock.reading)
        stop.set()
        gate.set()


def tell(reading: Reading) -> None:
    print(reading.rate, reading.cpu, flush=True)


def compare(what: str, processes: Mapping[str, subprocess.Popen[str]], turns: int) -> None:
    """Let all take their turns, and print each one's speed as a part of that of the first."""
    readings: dict[str, list[Reading]] = {way: [] for way in processes}
    for _ in range(turns):
        for way in random.sample(list(processes), len(processes)):  # so that nobody always comes after the same one
            asked, answered = processes[way].stdin, processes[way].stdout
            print(file=asked, flush=True)
            readings[way].append(Reading(*map(float, answered.readline().split())))
    first = next(iter(readings.values()))[1:]
    for way, (_, *own) in readings.items():  # the first turn warms up
        speeds = [one.rate / other.rate for one, other in zip(own, first, strict=True)]
        low, median, high = statistics.quantiles(speeds)
        by_cpu = statistics.median(other.cpu / one.cpu for one, other in zip(own, first, strict=True))
        rate, cpu = statistics.median(one.rate for one in own), statistics.median(one.cpu for one in own)
        figures = f"{rate:>7,.0f}/s {cpu:5.1f} µs   speed {median:.3f} ({low:.2f} to {high:.2f})   by CPU {by_cpu:.3f}"
        print(f"{what:8} {way:17} {figures}")


def main(url: str, turns: int, before: str | None) -> None:
    with ExitStack() as stack:
        processes = {}
        for way in ("before", *WAYS) if before else WAYS:
            command = [sys.executable, "-m", "benchmarks.telemetry", url, f"--turns={turns}", f"--way={way}"]
            environment = {**os.environ, "PYTHONHASHSEED": "0", **({"PYTHONPATH": before} if way == "before" else {})}
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            processes[way] = stack.enter_context(subprocess.Popen(command, env=environment, **pipes))  # noqa: S603
        compare("publish", processes, turns)
        compare("consume", processes, turns)


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    parser = argparse.ArgumentParser(prog="python -m benchmarks.telemetry")
    parser.add_argument("url", help="of a broker that is kept for measurements: the topics stay")
    parser.add_argument("--turns", type=int, default=40, help=f"of {TURN} messages each")
    parser.add_argument("--before", metavar="FOLDER", help="the src of another version, to compare with")
    parser.add_argument("--way", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.way is None:
        main(given.url, given.turns, given.before)
    else:
        switch_on(given.way)
        asyncio.run(contest(given.url, given.turns, given.way))
