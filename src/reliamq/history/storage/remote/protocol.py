"""The requests and responses of the dashboard's `POST /evidence`. They contain no message bodies.

Services are upgraded separately. So unknown fields are ignored, and a new field needs a default.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Literal

from pydantic import AwareDatetime, Field

from reliamq.history.results import MessageState
from reliamq.history.storage.store import StoredEvent
from reliamq.stores.group_table.rows import StoredGroup
from reliamq.stores.history_tables import UnixTime
from reliamq.stores.progress_table.notices import Notice

__all__ = [
    "MAX_HOPS",
    "MAX_IDS",
    "MAX_REQUEST_BYTES",
    "MAX_ROWS",
    "AnyProcessedQuery",
    "EventsQuery",
    "EvidenceAnswer",
    "FoundMessage",
    "NoticesQuery",
    "PlainQuery",
    "ProcessedQuery",
    "Query",
    "SearchQuery",
    "SearchResult",
    "SummaryQuery",
]

MAX_REQUEST_BYTES = 1_000_000
MAX_HOPS = 20
MAX_IDS = 2000
MAX_ROWS = 4000
"""The most events or messages in a response."""

Name = Annotated[str, Field(max_length=1000)]
Ids = Annotated[list[Name], Field(max_length=MAX_IDS, fail_fast=True)]
HexKey = Annotated[str, Field(pattern="^([0-9a-f]{2})*$")]


@dataclass(frozen=True, slots=True)
class PlainQuery:
    """Asks whether the service has tenants, for the time of its database, or for its groups and their handlers.

    Attributes:
        with_losses: Whether the answer to `now` also has `last_loss_at`.
    """

    kind: Literal["has_tenants", "now", "groups"]
    with_losses: bool = False


@dataclass(frozen=True, slots=True)
class ProcessedQuery:
    """Asks which of these messages are in a group's inbox, or have a completed lease."""

    kind: Literal["processed"]
    evidence: Literal["inbox", "lease"]
    topic: Name
    group: Name
    message_type: Name
    ids: Ids


@dataclass(frozen=True, slots=True)
class AnyProcessedQuery:
    """Asks whether a group has a record of any message of a type."""

    kind: Literal["has_processed_any"]
    topic: Name
    group: Name
    message_type: Name


@dataclass(frozen=True, slots=True)
class EventsQuery:
    """Asks for the events of these messages in a group, such as failed attempts and dropped dead letters."""

    kind: Literal["events"]
    topic: Name
    group: Name
    ids: Ids


@dataclass(frozen=True, slots=True)
class NoticesQuery:
    """Asks for the notices that the service has stored for others, by the start of their names."""

    kind: Literal["notices"]
    prefix: Name


@dataclass(frozen=True, slots=True)
class SearchQuery:
    """Asks for the messages with any of these ids, this key, or any of these correlation ids.

    Attributes:
        is_query: Whether an id or the key may lack its tenant's prefix.
        limit: The most rows to read with each query.
        tenants: The caller's tenants, by which a service without tenants attributes its messages.
        only_tenant: The tenant to which the caller's lookup is limited, or None.
    """

    kind: Literal["search"]
    ids: Annotated[list[Name], Field(max_length=MAX_ROWS, fail_fast=True)]
    correlation_ids: Annotated[list[str], Field(max_length=MAX_IDS, fail_fast=True)]
    key: HexKey | None
    is_query: bool
    limit: Annotated[int, Field(ge=1, le=MAX_ROWS)]
    tenants: Annotated[list[Name], Field(fail_fast=True)]
    only_tenant: Name | None


@dataclass(frozen=True, slots=True)
class SummaryQuery:
    """Asks for the figures that the system page shows of a service.

    Attributes:
        path: Empty for this service. Otherwise each service passes the query on to the next name in its `services`.
    """

    kind: Literal["summary"]
    path: Annotated[list[Name], Field(max_length=MAX_HOPS, fail_fast=True)]


Query = PlainQuery | ProcessedQuery | AnyProcessedQuery | EventsQuery | NoticesQuery | SearchQuery | SummaryQuery


@dataclass(frozen=True, slots=True)
class FoundMessage:
    """A message as an outbox or a consumer has recorded it. `broker_id` has the tenant's prefix."""

    broker_id: str
    seen_at: AwareDatetime
    only_group: str | None
    key: HexKey | None
    id: str
    topic: str
    type: str
    state: MessageState
    tenant: str | None
    correlation_id: str | None
    causation_id: str | None
    created_at: AwareDatetime | None
    due_at: AwareDatetime | None
    sent_at: AwareDatetime | None
    parked_at: AwareDatetime | None
    error: str | None


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The messages that a search has found, the service's topics, and the tables that it could not search well."""

    messages: Sequence[FoundMessage]
    is_truncated: bool
    topics: Sequence[str]
    has_outbox: bool
    unindexed: Sequence[str]
    forbidden: Sequence[str]


@dataclass(frozen=True, slots=True)
class EvidenceAnswer:
    """The answer to a query is in the field that `kind` names. Times are Unix times by the service's database.

    Attributes:
        missing_tables: The tables that the query needed, and that do not exist.
        processed: The expiry time by message id, or None if the table does not exist.
        notices: None if they cannot be read.
        summary: A `reliamq.monitoring.summary.ServiceSummary`, which only the original caller validates.
        summary_error: Why there is no summary.
        last_loss_at: When the service last noticed a loss of data. None if it never has, and from version 0.3.
        is_peer_token: Whether the caller has used `ui.peer_token`. None from a version without that setting.
    """

    kind: str
    missing_tables: Sequence[str]
    has_tenants: bool | None = None
    now: UnixTime | None = None
    groups: Sequence[StoredGroup] | None = None
    processed: Mapping[str, UnixTime] | None = None
    has_processed_any: bool | None = None
    events: Sequence[StoredEvent] | None = None
    notices: Sequence[Notice] | None = None
    search: SearchResult | None = None
    summary: Mapping[str, Any] | None = None
    summary_error: str | None = None
    last_loss_at: UnixTime | None = None
    is_peer_token: bool | None = None
