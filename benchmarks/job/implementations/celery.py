"""Celery with late acknowledgements, and on RabbitMQ with confirms and a quorum queue. It stores no results."""

from __future__ import annotations

import warnings
from typing import Any

from celery import Celery
from celery.exceptions import SecurityWarning

from benchmarks.job.implementations.tasks import TaskQueueJob
from benchmarks.job.workload import CALLERS, Servers


class CeleryJob(TaskQueueJob):
    """The job with Celery. The pools `solo` and `threads` need one process; `pool="prefork"` starts more."""

    def __init__(self, servers: Servers, *, pool: str = "", **options: Any) -> None:
        super().__init__(servers, **options)
        self._pool = pool or ("solo" if self.concurrency == 1 else "threads")

    def declare_task(self) -> None:
        self._app = Celery(broker=self.servers.client_url)
        self._app.conf.update(
            task_acks_late=True,
            task_reject_on_worker_lost=True,
            task_ignore_result=True,
            task_default_queue=self.servers.topic,
            broker_pool_limit=CALLERS,
            worker_prefetch_multiplier=max(1, self.prefetch // self.concurrency),
            worker_enable_remote_control=False,
            **(self._redis_settings() if self.servers.protocol == "redis" else self._rabbitmq_settings()),
        )

        @self._app.task(name="apply", lazy=False)
        def apply(fields: dict[str, Any]) -> None:
            self.apply_once(fields)

        self._task = apply

    def send(self, fields: dict[str, Any]) -> None:
        self._task.delay(fields)

    def run_worker(self) -> None:
        warnings.simplefilter("ignore", SecurityWarning)  # in a container, each turn would warn about running as root
        options = [f"--pool={self._pool}", f"--concurrency={self.concurrency}", "--loglevel=error"]
        without_events = ["--without-gossip", "--without-mingle", "--without-heartbeat"]
        self._app.worker_main(["--quiet", "worker", *options, *without_events])

    def _rabbitmq_settings(self) -> dict[str, object]:
        return {
            "task_default_queue_type": "quorum",
            "task_default_exchange_type": "topic",
            "broker_native_delayed_delivery_queue_type": "classic",  # no order passes through these 28 queues
            "broker_transport_options": {"confirm_publish": True},
        }

    def _redis_settings(self) -> dict[str, object]:
        keys = ("unacked_key", "unacked_index_key", "unacked_mutex_key")
        options: dict[str, object] = {key: f"{self.servers.topic}.{key}" for key in keys}
        if self.recovery_seconds:
            options |= {
                "visibility_timeout": self.recovery_seconds,
                "unacked_mutex_expire": self.recovery_seconds,
                "unacked_restore_interval": 1,
                "unacked_restore_throttle": 1,
            }
        return {"broker_transport_options": options}
