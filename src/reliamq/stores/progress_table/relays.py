"""Stores one row for each relay with the production profile. The field names are part of the storage format."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from sqlalchemy import delete, select
from sqlalchemy.ext.asyncio import AsyncConnection

from reliamq.database import now_seconds
from reliamq.runtime.stored_json import decode_record, encode_record
from reliamq.stores.progress_table.access import ProgressTable

__all__ = ["RelayRecord", "RelayRows", "StoredRelay"]

ROW_PREFIX = "relay/"


@dataclass(frozen=True, slots=True)
class RelayRecord:
    """The settings of a relay.

    Attributes:
        keep: Its `outbox.keep`, in seconds.
        brokers: For each broker name, the identities by URL. There are two during a migration. An identity is empty
            until its broker has responded.
        is_networked: Whether any of these brokers is a server.
        started_at: When it began to send, by its own clock.
        has_stopped: Whether it has shut down cleanly.
        unreachable: The URLs in `brokers` that did not respond directly before the write. 0.4 omits it.
    """

    keep: float
    brokers: Mapping[str, Mapping[str, str]]
    is_networked: bool
    started_at: float
    has_stopped: bool = False
    unreachable: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class StoredRelay:
    """A record with the time of its last write, and its age in seconds. Both are by the database's clock."""

    name: str
    record: RelayRecord
    written_at: float
    age: float


class RelayRows(ProgressTable):
    """The records of relays in one database."""

    async def read(self) -> Sequence[StoredRelay]:
        row = self._tables.progress.c
        query = select(row.name, row.state, row.checked_at, now_seconds()).where(row.name.startswith(ROW_PREFIX))
        async with self._reading() as connection:
            return [
                StoredRelay(
                    name.removeprefix(ROW_PREFIX), decode_record(RelayRecord, state), written_at, abs(now - written_at)
                )
                for name, state, written_at, now in await connection.execute(query)
            ]

    async def change(self, written: Mapping[str, RelayRecord], removed: Collection[str]) -> None:
        """Write and remove records by name, in one transaction."""
        table = self._tables.progress

        async def apply(connection: AsyncConnection) -> None:
            for name, record in written.items():
                await self._put(connection, ROW_PREFIX + name, encode_record(record))
            if removed:
                await connection.execute(delete(table).where(table.c.name.in_([ROW_PREFIX + name for name in removed])))

        await self._write(apply)
