"""Names what a member of a group works with: its topic, its group, its settings, and its two connections."""

from __future__ import annotations

from dataclasses import dataclass

from aiormq.connection import Connection

from reliamq.spi import Foreign
from reliamq_rabbitmq.catalog.names import ledger_queue, source_queue
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel

__all__ = ["Place"]


@dataclass(frozen=True, slots=True)
class Place:
    """What a member of a group works with.  connection: for receiving.  writer: publishes on another connection.

    foreign: how to read the topic, if another program made it.
    """

    settings: RabbitmqSettings
    topic: str
    group: str
    connection: Connection
    writer: Channel
    foreign: Foreign | None

    def queue(self, share: int) -> str:
        return source_queue(self.topic, self.group, share, self.foreign)

    def ledger(self, share: int) -> str:
        return ledger_queue(self.topic, self.group, share)
