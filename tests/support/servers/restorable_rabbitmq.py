"""A private RabbitMQ node whose data can be saved, restored and wiped."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from tests.support.servers.rabbitmq import RabbitmqNode

__all__ = ["RestorableRabbitmq", "run_restorable_rabbitmq"]


class RestorableRabbitmq:
    """A single node, so applications must set `durability` to `fsynced`."""

    def __init__(self, folder: Path) -> None:
        RabbitmqNode.prepare(folder)
        self.cluster = RabbitmqNode.of(folder)
        self.url = f"{self.cluster.url}?replicas=1&management_url={self.cluster.management_url}"
        self._data = folder / "1" / "data"
        self._snapshot = folder / "snapshot"

    def snapshot(self) -> None:
        """Stop RabbitMQ, save its data, and start it again."""
        with self._stopped():
            shutil.rmtree(self._snapshot, ignore_errors=True)
            shutil.copytree(self._data, self._snapshot)

    def restore(self) -> None:
        """Restart RabbitMQ with the data of the last snapshot."""
        with self._stopped():
            shutil.rmtree(self._data)
            shutil.copytree(self._snapshot, self._data)

    def wipe(self) -> None:
        """Restart RabbitMQ without data. Users come back from the definitions file."""
        with self._stopped():
            shutil.rmtree(self._data)

    @contextmanager
    def without_metadata_store(self) -> Iterator[None]:
        """Stop only Khepri for the `with` block, as a full disk can."""
        self.cluster.evaluate("ok = ra:stop_server(coordination, {rabbitmq_metadata, node()})")
        try:
            yield
        finally:
            self.cluster.evaluate("ok = ra:restart_server(coordination, {rabbitmq_metadata, node()})")

    @contextmanager
    def _stopped(self) -> Iterator[None]:
        # Like `rabbitmqctl stop_app`. The Erlang VM keeps running, which saves most of the startup time.
        self.cluster.evaluate("ok = rabbit:stop()")
        yield
        self.cluster.evaluate("ok = rabbit:start()")
        self.cluster.start()


@contextmanager
def run_restorable_rabbitmq(folder: Path) -> Iterator[RestorableRabbitmq]:
    """Run a node in `folder` for the `with` block."""
    broker = RestorableRabbitmq(folder)
    try:
        broker.cluster.start()
        with patch("reliamq_rabbitmq.catalog.propagation.BINDING_PROPAGATION_SECONDS", 0):  # it is the only node
            yield broker
    finally:
        broker.cluster.nodes[0].kill()
        broker.cluster.stop()
