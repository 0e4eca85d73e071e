"""Asks the broker and the outbox how many messages are waiting."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass
from datetime import timedelta

from reliamq.settings import Settings, TableSettings
from reliamq.spi import Backend, BrokerUnavailable, GroupStatus, OutboxStatus, StatusReader, TellsStatus, TopicSpec

__all__ = ["Status", "asking_all", "asking_broker", "asking_outbox"]

ANSWER_SECONDS = 10.0
"""A broker must answer within this many seconds, plus one second for each group."""
COUNT_SECONDS = 60.0
"""A database must count the rows of the outbox within this many seconds."""


@dataclass(frozen=True, slots=True)
class Status:
    """Describes the backlog of an application.

    groups: the status of each group that is declared on the broker; None if the backend cannot report a status.
    undeclared: the topic and the name of each group that is not declared yet.  The application declares these groups
        when it first starts.
    outbox: the status of the outbox; None if no database is configured.  The rows of other applications are counted
        too, but kept rows are not.
    """

    groups: Sequence[GroupStatus] | None
    undeclared: Sequence[tuple[str, str]]
    outbox: OutboxStatus | None


@asynccontextmanager
async def asking_broker(
    backend: Backend, specs: Sequence[TopicSpec]
) -> AsyncIterator[Callable[[], Awaitable[Sequence[GroupStatus] | None]]]:
    """Yield a function that returns the status of the groups, or None if the backend cannot report it.

    The function connects at its first call.  It may raise BrokerUnavailable or NotPermitted, and must not be called
    again after an error.
    """
    seconds = ANSWER_SECONDS + sum(len(spec.groups) for spec in specs)
    reader: StatusReader | None = None

    async def ask() -> Sequence[GroupStatus] | None:
        nonlocal reader
        if not isinstance(backend, TellsStatus):
            return None
        try:
            async with asyncio.timeout(seconds):
                reader = reader or await stack.enter_async_context(backend.status())
                return await reader.read(specs)
        except TimeoutError as error:
            raise BrokerUnavailable(backend.url, f"it has not told the status within {seconds:g} s") from error

    async with AsyncExitStack() as stack:
        yield ask


@asynccontextmanager
async def asking_outbox(database: str, tables: TableSettings) -> AsyncIterator[Callable[[], Awaitable[OutboxStatus]]]:
    """Yield a function that returns the status of the outbox, or raises OSError or an error of SQLAlchemy."""
    from reliamq.database import open_engine
    from reliamq.outbox import SqlOutboxStore

    async def ask() -> OutboxStatus:
        try:
            async with asyncio.timeout(COUNT_SECONDS):
                return await store.status()
        except TimeoutError as error:
            raise TimeoutError(f"the database has not counted the outbox within {COUNT_SECONDS:g} s") from error

    async with open_engine(database) as engine:
        store = SqlOutboxStore(engine, keep=timedelta(0), tables=tables)  # kept rows are too many to count
        yield ask


@asynccontextmanager
async def asking_all(
    backend: Backend, specs: Sequence[TopicSpec], settings: Settings
) -> AsyncIterator[Callable[[], Awaitable[Status]]]:
    """Yield a function that returns the status of broker and outbox.  Do not call it again after it has raised."""
    wanted = [(spec.name, group.name) for spec in specs for group in spec.groups]

    async def ask() -> Status:
        groups = await ask_broker()
        there = set(wanted) if groups is None else {(one.topic, one.group) for one in groups}
        return Status(groups, [one for one in wanted if one not in there], ask_outbox and await ask_outbox())

    outbox = nullcontext() if settings.database is None else asking_outbox(settings.database, settings.tables)
    async with asking_broker(backend, specs) as ask_broker, outbox as ask_outbox:
        yield ask
