"""Dramatiq, which always acknowledges late. On RabbitMQ it has confirms, but no setting for quorum queues."""

from __future__ import annotations

import signal
from typing import Any

import dramatiq
from dramatiq.brokers.rabbitmq import RabbitmqBroker
from dramatiq.brokers.redis import MAINTENANCE_SCALE, RedisBroker

from benchmarks.job.implementations.tasks import TaskQueueJob

MAX_POLL_MILLISECONDS = 50
"""Dramatiq polls Redis, and by default backs off to a second, which would raise its p99."""


class DramatiqJob(TaskQueueJob):
    def declare_task(self) -> None:
        self._broker = self._create_broker()
        dramatiq.set_broker(self._broker)
        self._actor = dramatiq.actor(self.apply_once, actor_name="apply", queue_name=self.servers.topic)

    def send(self, fields: dict[str, Any]) -> None:
        self._actor.send(fields)

    def run_worker(self) -> None:
        """Run what `dramatiq --processes 1` starts, without its supervisor."""
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        self._broker.emit_after("process_boot")
        worker = dramatiq.Worker(self._broker, worker_threads=self.concurrency, worker_timeout=MAX_POLL_MILLISECONDS)
        worker.queue_prefetch = self.prefetch  # the variable `dramatiq_queue_prefetch` is read only at import
        worker.start()

        signal.sigwait({signal.SIGTERM})
        worker.stop()
        self._broker.close()

    def _create_broker(self) -> dramatiq.Broker:
        if self.servers.protocol == "amqp":
            return RabbitmqBroker(url=self.servers.client_url, confirm_delivery=True)

        recovery = {}
        if self.recovery_seconds:  # by default, one command in a thousand looks for dead workers
            recovery = {"heartbeat_timeout": 1000 * self.recovery_seconds, "maintenance_chance": MAINTENANCE_SCALE}
        return RedisBroker(url=self.servers.client_url, namespace=self.servers.topic, **recovery)
