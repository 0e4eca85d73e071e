"""Notices that the database has lost a handler's commit, however recent the commit was.

A database loses commits from the end of its log. So a worker that still finds the processed id of its latest commit
has lost no earlier one. A failover or a restore interrupts the commits, and so the last commit before each gap is
remembered too, until it has been verified.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import lru_cache
from math import inf
from typing import NamedTuple

from sqlalchemy import Executable, Select, Table, bindparam, func, literal_column, select, union_all
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database import READING, now_seconds
from reliamq.database.autocommit import Executor, reader_of
from reliamq.idempotency.cleaning import GRACE_SECONDS
from reliamq.idempotency.tables import key_of
from reliamq.parts.data_loss import DatabaseLoss
from reliamq.spi import ProcessedId

__all__ = ["RecentCommits"]

GAP_SECONDS = 0.1
MAX_COMMITS = 100
IDLE_VERIFY_SECONDS = 15.0


class _Commit(NamedTuple):
    identity: ProcessedId
    at: float  # monotonic


class RecentCommits:
    """Remembers and verifies the latest commits of one guard.

    Args:
        engine: The database.
        table: The table of processed ids.
        keep: For how many seconds processed ids are kept.
    """

    def __init__(self, engine: AsyncEngine, table: Table, *, keep: float) -> None:
        self._engine = engine
        self._open_reader: Callable[[], AbstractAsyncContextManager[Executor]] = self._connect
        self._table = table
        self._keep = keep
        self._commits: deque[_Commit] = deque(maxlen=MAX_COMMITS)
        self._verified_at = -inf

    def verify_through(self, engine: AsyncEngine) -> None:
        """Use an engine for background work, instead of that of the handlers."""
        self._engine = engine
        self._open_reader = reader_of(engine)

    def add(self, identity: ProcessedId) -> None:
        """Note that the database has confirmed the commit of a processed id."""
        now = time.monotonic()
        if self._commits and now - self._commits[-1].at < GAP_SECONDS:
            self._commits.pop()
        self._commits.append(_Commit(identity, now))

    @property
    def is_due(self) -> bool:
        """Whether it is time to call `verify`."""
        if not self._commits:
            return False
        return self._commits[-1].at > self._verified_at or time.monotonic() > self._verified_at + IDLE_VERIFY_SECONDS

    async def verify(self) -> DatabaseLoss | None:
        """Return a loss if a remembered commit is gone. After an error of the database, nothing is forgotten."""
        began = time.monotonic()
        commits = list(self._commits)
        if not commits:
            return None

        loss = None
        if missing := await self._missing(commits):
            async with self._connect() as connection:
                loss = await self._describe(connection, missing)

        # The latest commit stays for as long as its processed id cannot have been cleaned up
        latest = commits[-1]
        keeps_latest = latest not in missing and began - latest.at < min(GRACE_SECONDS, self._keep)
        while self._commits and self._commits[0].at <= latest.at:
            if keeps_latest and self._commits[0] is latest:
                break
            self._commits.popleft()

        self._verified_at = began
        return loss

    def _connect(self) -> AsyncConnection:
        return self._engine.execution_options(**{READING: True}).connect()

    async def _missing(self, commits: Sequence[_Commit]) -> list[_Commit]:
        parameters = {
            f"{name}_{index}": value
            for index, commit in enumerate(commits)
            for name, value in key_of(commit.identity).items()
        }
        async with self._open_reader() as reader:
            found = {index for (index,) in await reader.execute(_select_found(self._table, len(commits)), parameters)}
        return [commit for index, commit in enumerate(commits) if index not in found]

    async def _describe(self, connection: AsyncConnection, missing: Sequence[_Commit]) -> DatabaseLoss:
        now = float((await connection.execute(select(now_seconds()))).scalar_one())
        offset = now - time.monotonic()

        # Rows that are newer than the lost commit may have been written after the restore
        expires_at = self._table.c.expires_at
        is_older = expires_at < missing[0].at + offset + self._keep
        newest = await connection.scalar(select(func.max(expires_at)).where(is_older))

        identity = missing[0].identity
        return DatabaseLoss(
            subject=f"topic '{identity.topic}', group '{identity.group}'",
            evidence=f"the commit that applied message {identity.message_id} is gone",
            survived_until=None if newest is None else newest - self._keep,
            age_seconds=time.monotonic() - missing[-1].at,
            noticed_at=now,
        )


@lru_cache(maxsize=MAX_COMMITS)
def _select_found(table: Table, count: int) -> Executable:
    """Return a query for the indexes of those of `count` primary keys that exist."""
    lookups: list[Select[int]] = []
    for index in range(count):
        is_key = [column == bindparam(f"{column.name}_{index}") for column in table.primary_key]
        lookups.append(select(literal_column(str(index))).where(*is_key))
    return union_all(*lookups)
