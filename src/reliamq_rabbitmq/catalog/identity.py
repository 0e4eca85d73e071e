"""Stores a random value that identifies a virtual host; see `reliamq.spi.KnowsIdentity`.

The value is the first record of a journal. As a message, it is not copied to another cluster with exported definitions.
"""

from __future__ import annotations

import uuid

from reliamq_rabbitmq.catalog.maintenance import (
    borrow_publishing_connection,
)
from reliamq_rabbitmq.catalog.names import IDENTITY
from reliamq_rabbitmq.catalog.topology import open_topology, queue_exists
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Received
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import await_reply, translate_errors
from reliamq_rabbitmq.wire.journal import open_journal

__all__ = ["read_identity"]


async def read_identity(settings: RabbitmqSettings) -> str:
    """See `reliamq.spi.KnowsIdentity.read_identity`."""
    with translate_errors(settings, "reading the broker's identity", at_startup=True):
        async with borrow_publishing_connection(settings, "identity") as connection:
            if not await queue_exists(connection, settings, IDENTITY):  # only the first call needs `configure`
                async with open_topology(connection, settings) as topology:
                    await topology.declare_journal(IDENTITY)

            return (await _read_or_store(connection, settings)).decode()


async def _read_or_store(connection: Connection, settings: RabbitmqSettings) -> bytes:
    seconds = settings.request_timeout_seconds
    records: list[Received] = []
    async with open_journal(connection, settings, IDENTITY, records.append) as journal:
        await await_reply(journal.read_all(), seconds)

        # Always write a copy: up to RabbitMQ 4.2, a queue cannot truncate its log past its oldest message
        await journal.append(records[0].body if records else str(uuid.uuid4()).encode(), seconds)

        # The write of an interrupted first call may have arrived in the meantime
        await await_reply(journal.read_all(), seconds)
        identity = records[0].body
        *older_copies, _ = [record.tag for record in records if record.body == identity]
        rivals = [record.tag for record in records if record.body != identity]
        if obsolete := rivals + older_copies:  # in this order, a rival never becomes the first record
            await journal.remove(obsolete)

    return identity
