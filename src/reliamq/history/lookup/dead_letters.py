"""Reads the dead letters for a lookup. Brokers cannot search them by key or correlation id, so they are scanned."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import aclosing
from datetime import UTC

from reliamq.history.lookup.records import Record, consumer_record
from reliamq.parts.paging import scan_of
from reliamq.spi import Backend, Message
from reliamq.topics.tenant import TENANT_HEADER

__all__ = ["MAX_DEAD_LETTERS", "DeadLetterSearch"]

MAX_DEAD_LETTERS = 10_000
"""How many dead letters a lookup scans."""


class DeadLetterSearch:
    """Collects the messages in the dead-letter queue, without their bodies.

    Args:
        backend: The application's backend.
        topics: The topics to include. Unrelated applications may share the broker.
        tenants: The application's tenants.

    Attributes:
        records: The messages that were read, even if `read` has failed later.
        is_complete: False if the queue has more than `MAX_DEAD_LETTERS`.
    """

    def __init__(self, backend: Backend, topics: Collection[str], tenants: Collection[str]) -> None:
        self.records: list[Record] = []
        self.is_complete = True
        self._backend = backend
        self._topics = topics
        self._tenants = tenants

    async def read(self, ids: Collection[str]) -> None:
        """Scan the queue. If it is too long, also look up these ids. The broker's errors propagate."""
        async with self._backend.dead_letters() as store:
            scanned = 0
            async with aclosing(scan_of(store, None, None)) as pages:
                async for page in pages:
                    for dead_letter in page:
                        self._add(dead_letter.message)

                    scanned += len(page)
                    if scanned > MAX_DEAD_LETTERS:
                        self.is_complete = False
                        break

            for message_id in () if self.is_complete else ids:
                for dead_letter in await store.find(message_id=message_id):
                    self._add(dead_letter.message)

    def _add(self, message: Message) -> None:
        if message.topic not in self._topics:
            return

        tenant = message.headers.get(TENANT_HEADER)
        record = consumer_record(
            message.topic,
            message.id,
            message.type,
            tenant if tenant in self._tenants else None,
            key=message.key,
            correlation_id=message.correlation_id,
            causation_id=message.causation_id,
            created_at=message.time if message.time.tzinfo else message.time.replace(tzinfo=UTC),
        )
        self.records.append(record)
