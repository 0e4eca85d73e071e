"""What a lookup searches for, and what it finds."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime

from reliamq.history.results import MessageHistory, MessageState
from reliamq.topics.correlation import chain_id_of
from reliamq.topics.tenant import id_of_tenant

__all__ = ["EPOCH", "Criteria", "Record", "consumer_record", "time_of"]

EPOCH = datetime.fromtimestamp(0, UTC)
LATEST = datetime(9999, 12, 31, tzinfo=UTC)


@dataclass(frozen=True, slots=True, eq=False)
class Record:
    """One message, as one source describes it.

    Attributes:
        message: The message, without its groups and the messages that it caused.
        broker_id: Its id as the broker has it, so with the tenant's prefix. Other messages refer to it by this id.
        seen_at: When it was created, or else when a consumer first recorded it. It orders the results.
        only_group: The only group to which it is addressed, or None.
    """

    message: MessageHistory
    broker_id: str
    seen_at: datetime
    only_group: str | None = None

    @property
    def chain_id(self) -> str:
        """The correlation id of the messages that this one causes."""
        return chain_id_of(self.broker_id, self.message.correlation_id)

    @property
    def is_from_outbox(self) -> bool:
        return self.message.state is not MessageState.UNRECORDED


@dataclass(frozen=True, slots=True)
class Criteria:
    """Selects the messages that have any of these ids, this key, or any of these correlation ids.

    Attributes:
        is_query: Whether a user has entered the values. An id or a key may then lack its tenant's prefix.
    """

    ids: set[str]
    correlation_ids: set[str]
    key: bytes | None = None
    is_query: bool = False

    @classmethod
    def of_query(cls, query: str) -> Criteria:
        """Return the criteria for a user's query."""
        try:
            key = query.encode(errors="surrogateescape")  # a command line may have a key that is not UTF-8
        except UnicodeEncodeError:
            key = None

        ids = {query} if query.isprintable() else set()
        return cls(ids, {query}, key, is_query=True)

    def ids_for(self, tenant: str | None) -> Collection[str]:
        """Return the ids with and without the tenant's prefix."""
        if tenant is None:
            return self.ids

        unprefixed = {message_id.removeprefix(f"{tenant}/") for message_id in self.ids}
        return {*self.ids, *unprefixed, *(id_of_tenant(tenant, message_id) for message_id in self.ids)}

    def keys_for(self, tenant: str | None) -> Collection[bytes]:
        """Return the key with and without the tenant's prefix."""
        if self.key is None:
            return ()

        prefix = b"" if tenant is None else f"{tenant}/".encode()
        return {self.key, self.key.removeprefix(prefix), prefix + self.key}

    def filter(self, records: Iterable[Record]) -> list[Record]:
        """Return the records that match exactly. A database may return more: MySQL ignores trailing spaces."""
        return [record for record in records if self._matches(record)]

    def _matches(self, record: Record) -> bool:
        message = record.message
        if record.broker_id in self.ids or message.correlation_id in self.correlation_ids:
            return True
        return self.is_query and (
            record.broker_id in self.ids_for(message.tenant) or message.key in self.keys_for(message.tenant)
        )


def consumer_record(
    topic: str,
    broker_id: str,
    message_type: str,
    tenant: str | None,
    *,
    key: bytes | None = None,
    correlation_id: str | None = None,
    causation_id: str | None = None,
    created_at: datetime | None = None,
    seen_at: datetime = EPOCH,
) -> Record:
    """Return the record of a message that a consumer knows. The id and the key are given as the broker has them."""
    prefix = "" if tenant is None else f"{tenant}/"
    message = MessageHistory(
        id=broker_id.removeprefix(prefix),
        topic=topic,
        type=message_type,
        state=MessageState.UNRECORDED,
        key=None if key is None else key.removeprefix(prefix.encode()),
        tenant=tenant,
        correlation_id=correlation_id,
        causation_id=causation_id,
        created_at=created_at,
    )
    return Record(message, broker_id, created_at or seen_at)


def time_of(seconds: float) -> datetime:
    """Convert a Unix time. A due time may lie beyond the years that `datetime` supports."""
    try:
        return datetime.fromtimestamp(seconds, UTC)
    except ValueError, OverflowError, OSError:
        return LATEST if seconds > 0 else EPOCH
