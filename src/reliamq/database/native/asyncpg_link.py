"""Native connections of asyncpg."""

from __future__ import annotations

from typing import Any

import anyio

from reliamq.database.fence.lent_asyncpg import LentConnection
from reliamq.database.fence.loan import Loan
from reliamq.database.native.link import ROLLBACK_SECONDS, Link

__all__ = ["AsyncpgLink"]


class AsyncpgLink(Link):
    """A connection of asyncpg."""

    keeps_prepared = True

    async def set_up(self) -> None:
        connection = self.connection
        connection.add_log_listener(self.cancelled_wait.note_asyncpg)

        # asyncpg allows cursors and savepoints only in a transaction of its own `transaction()`, whose BEGIN takes a
        # separate round trip. So one such transaction is started and, as far as asyncpg knows, never finished.
        await connection.transaction().start()
        for name in ("json", "jsonb"):  # SQLAlchemy's codecs decode JSON, but do not encode it
            await connection.reset_type_codec(name, schema="pg_catalog")
        await connection.execute("ROLLBACK")

    async def execute(self, text: str) -> str:
        status: str = await self.connection.execute(text)
        return status

    async def show(self, setting: str) -> str:
        return str(await self.connection.fetchval(f"SHOW {setting}"))

    async def roll_back(self) -> None:
        # This also waits until asyncpg has cancelled a running statement, which would otherwise keep its locks
        with anyio.move_on_after(ROLLBACK_SECONDS, shield=True):
            await self.connection.execute("ROLLBACK")

    def lend(self, loan: Loan) -> Any:
        return LentConnection(self.connection, loan)

    def is_idle(self) -> bool:
        return not self.connection.is_closed() and not self.connection.is_in_transaction()

    def is_closed(self) -> bool:
        return bool(self.connection.is_closed())

    def close(self) -> None:
        self.connection.terminate()
