"""Celery on Redis: late acknowledgements, no results, and the pool ``solo``, which costs least for a short task."""

from __future__ import annotations

from typing import Any

from celery import Celery
from celery.worker import state

from benchmarks.measuring import Clock, Reading
from benchmarks.orders import Order, order

ALONE = {"without_gossip": True, "without_mingle": True, "without_heartbeat": True}


def work_off(url: str, queue: str, tasks: int) -> Reading:
    """Send so many tasks, and then run a worker in this process until all have run."""
    app, clock = Celery(broker=url), Clock(tasks)
    app.conf.update(task_acks_late=True, task_ignore_result=True, worker_prefetch_multiplier=500)
    app.conf.update(broker_transport_options={"global_keyprefix": queue}, worker_enable_remote_control=False)

    @app.task
    def handle(fields: dict[str, Any]) -> None:
        Order.model_validate(fields)
        clock.handled()
        if clock.finished.is_set():
            state.should_stop = 0  # the exit code

    for number in range(tasks):
        handle.delay(order(number).model_dump())
    app.Worker(pool="solo", concurrency=1, quiet=True, redirect_stdouts=False, **ALONE).start()
    return clock.reading
