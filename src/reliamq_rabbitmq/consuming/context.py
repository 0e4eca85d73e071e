"""The topic, group, settings and connections that the parts of one consumer have in common."""

from __future__ import annotations

from dataclasses import dataclass

from reliamq.spi import Foreign
from reliamq_rabbitmq.catalog.names import ledger_queue, source_queue
from reliamq_rabbitmq.consuming.connections import ConnectionPair
from reliamq_rabbitmq.consuming.worker import Worker
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel
from reliamq_rabbitmq.wire.client import Connection

__all__ = ["ConsumerContext"]


@dataclass(frozen=True, slots=True)
class ConsumerContext:
    """What one consumer works with until it reconnects.

    Attributes:
        pair: The connections, which other consumers use too.
        writer: This consumer's channel for publishing.
        external: The topic's format, if it is external.
    """

    settings: RabbitmqSettings
    topic: str
    group: str
    worker: Worker
    pair: ConnectionPair
    writer: Channel
    external: Foreign | None

    @property
    def connection(self) -> Connection:
        """The connection for consuming."""
        return self.pair.consuming

    def queue(self, partition: int) -> str:
        return source_queue(self.topic, self.group, partition, self.external)

    def ledger(self, partition: int) -> str:
        return ledger_queue(self.topic, self.group, partition)
