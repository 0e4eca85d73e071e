"""The additional load of the fault-injection and migration suites: how it is produced, and how it is measured."""

import os
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

import anyio

RATE_VARIABLE = "TESTS_RATE"
RATE = int(os.environ.get(RATE_VARIABLE, "0"))
"""The orders per second that must be committed. With 0, a suite has only its light, mixed workload."""

CUSTOMERS = tuple(f"customer-{number}" for number in range(32))
HEADROOM = 1.1
"""Producers offer more than the required rate, so that a few late commits do not fail a run."""
WINDOW_SECONDS = 30
PRODUCER_NICENESS = -5


async def keep_rate(place_order, is_stopped=lambda: False):
    """Call `place_order(customer)` on a fixed schedule. A customer has one call at a time, and catches up if late."""

    async def order_regularly(customer, due):
        while not is_stopped():
            await anyio.sleep(max(0, due - time.monotonic()))
            await place_order(customer)
            due += len(CUSTOMERS) * interval

    _raise_priority()
    interval = 1 / (RATE * HEADROOM)
    async with anyio.create_task_group() as tasks:
        for index, customer in enumerate(CUSTOMERS):
            tasks.start_soon(order_regularly, customer, time.monotonic() + index * interval)


def _raise_priority():
    """Keep the load up while servers start and backlogs drain on the same cores. Real customers do not slow down."""
    with suppress(OSError):  # it needs root; the rate is measured in any case
        os.setpriority(os.PRIO_PROCESS, 0, PRODUCER_NICENESS)
        if os.getsid(0) == os.getpid():  # Linux may divide the CPU time by session first
            Path("/proc/self/autogroup").write_text(str(PRODUCER_NICENESS))


def slowest_rate(commit_times, start, end):
    """Return the commits per second in the slowest of a period's equal windows. An average would hide a stall."""
    windows = max(1, round((end - start) / WINDOW_SECONDS))
    seconds = (end - start) / windows
    counts = Counter((at - start) // seconds for at in commit_times)
    return min(counts[window] for window in range(windows)) * 10 // seconds / 10


def describe_shortfall(achieved, required):
    return f"only {achieved} of {required} orders a second were committed; is the machine otherwise idle?"
