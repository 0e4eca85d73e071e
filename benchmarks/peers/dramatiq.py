"""dramatiq on Redis, with its default of eight threads.  It always acknowledges after the task."""

from __future__ import annotations

import threading
from typing import Any

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from benchmarks.measuring import Clock, Reading
from benchmarks.orders import Order, order


def work_off(url: str, queue: str, tasks: int) -> Reading:
    """Send so many tasks, and then run a worker in this process until all have run."""
    broker, clock, counting = RedisBroker(url=url, namespace=queue), Clock(tasks), threading.Lock()
    finished = threading.Event()

    @dramatiq.actor(broker=broker)
    def handle(fields: dict[str, Any]) -> None:
        Order.model_validate(fields)
        with counting:
            clock.handled()
        if clock.finished.is_set():
            finished.set()

    for number in range(tasks):
        handle.send(order(number).model_dump())
    dramatiq.Worker(broker).start()  # its threads end with the process
    finished.wait()
    return clock.reading
