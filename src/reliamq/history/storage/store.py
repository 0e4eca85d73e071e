"""The interface through which the records of a service are read, from its database or from its dashboard.

The records are also the JSON of the dashboard's API. Other versions of reliamq read them, so a new field needs a
default. All times are Unix times by the clock of the service's database.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from reliamq.spi import ReliamqError
from reliamq.stores.group_table.rows import StoredGroup
from reliamq.stores.history_tables import Evidence, UnixTime
from reliamq.stores.progress_table.notices import Notice

__all__ = ["RESTART_SECONDS", "RecordStore", "ServiceError", "ServiceUnavailable", "StoredEvent"]

RESTART_SECONDS = 120.0
"""For this long, background checks take an unavailable dashboard for a restart, and do not report it."""


class ServiceError(ReliamqError):
    """A service has not answered a query. The message names the fix."""


class ServiceUnavailable(ServiceError):
    """A dashboard has failed as it does during a restart: there is no connection, no response, or a gateway error."""


@dataclass(frozen=True, slots=True)
class StoredEvent:
    """A row of `reliamq_history_event`. `event` may be of a kind that only a newer version knows."""

    message_id: str
    message_type: str
    event: str
    happened_at: UnixTime
    attempt: int | None
    retry_at: UnixTime | None
    detail: str | None


class RecordStore(Protocol):
    """One set of reliamq's tables. A table that does not exist counts as empty, and any other failure is raised.

    That includes `RestoreInProgress`, so no result comes from a table that `pg_restore` has yet to fill.

    Attributes:
        missing_tables: The tables that turned out not to exist.
    """

    missing_tables: set[str]

    async def now(self) -> float:
        """Return the time of the database."""

    async def last_loss_at(self) -> float | None:
        """Return when a loss of the database or a broker was last noticed. None if never, or if that is not offered."""

    async def groups(self) -> Sequence[StoredGroup]:
        """Return the groups and their handlers."""

    async def processed(
        self, evidence: Evidence, topic: str, group: str, message_type: str, ids: Sequence[str]
    ) -> Mapping[str, float] | None:
        """Return the expiry times of the inbox rows or completed leases of `ids`, or None if the table is missing."""

    async def has_processed_any(self, topic: str, group: str, message_type: str) -> bool:
        """Return whether a group has a record of any message of this type."""

    async def events(self, topic: str, group: str, ids: Sequence[str]) -> Sequence[StoredEvent]:
        """Return the events of these messages in a group."""

    async def notices(self, prefix: str) -> Sequence[Notice] | None:
        """Return the newest notices with this prefix, or None if their table is missing or forbidden."""
