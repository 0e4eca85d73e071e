"""Asks the broker and the outbox how many messages are waiting."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass, field, replace
from datetime import timedelta

from reliamq.brokers import Broker, Brokers
from reliamq.settings import Settings
from reliamq.spi import (
    Backend,
    BrokerUnavailable,
    ConfigurationError,
    GroupStatus,
    NotPermitted,
    NotSupported,
    OutboxStatus,
    StatusReader,
    StoreUnavailable,
    TellsStatus,
    TopicSpec,
)
from reliamq.stores.leases import database_of
from reliamq.stores.pauses import Paused, open_pauses
from reliamq.tenancy.listing import Tenants

__all__ = ["Status", "asking_all", "asking_broker", "asking_outbox", "asking_tenants", "sum_of"]

ANSWER_SECONDS = 10.0
"""A broker must answer within this many seconds, plus one second for each group."""
COUNT_SECONDS = 60.0
"""A database must count the rows of the outbox within this many seconds."""
ByTenant = Mapping[str, OutboxStatus | Exception]


@dataclass(frozen=True, slots=True)
class Status:
    """Describes the backlog of an application.

    groups: the status of each group that is declared on the broker; None if the backend cannot report a status.
    undeclared: the topic and the name of each group that is not declared yet.  The application declares these groups
        when it first starts.
    outbox: the status of the outbox; None if no database is configured.  The rows of other applications are counted
        too, but kept rows are not.  With tenants, it is the sum of those that answered.
    tenants: the status of each tenant's outbox, or the error that its database gave; None without tenants.
    away: of several brokers, the error of each one that did not tell, by its name.  Its groups are left out.
    paused: the paused groups, by their names; None if the database does not tell them.
    """

    groups: Sequence[GroupStatus] | None
    undeclared: Sequence[tuple[str, str]]
    outbox: OutboxStatus | None
    tenants: ByTenant | None = None
    away: Mapping[str, Exception] = field(default_factory=dict)
    paused: Mapping[str, Paused] | None = field(default_factory=dict)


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
async def asking_outbox(settings: Settings) -> AsyncIterator[Callable[[], Awaitable[OutboxStatus]]]:
    """Yield a function that returns the status of the outbox, or raises OSError or an error of SQLAlchemy."""
    from reliamq.database import open_engine
    from reliamq.outbox import SqlOutboxStore

    async def ask() -> OutboxStatus:
        try:
            async with asyncio.timeout(COUNT_SECONDS):
                return await store.status()
        except TimeoutError as error:
            raise TimeoutError(f"the database has not counted the outbox within {COUNT_SECONDS:g} s") from error

    async with open_engine(database_of(settings, "the outbox")) as engine:
        store = SqlOutboxStore(engine, keep=timedelta(0), tables=settings.tables)  # kept rows are too many to count
        yield ask


@asynccontextmanager
async def asking_tenants(
    settings: Settings, tenants: Tenants, *, keep: timedelta = timedelta(0)
) -> AsyncIterator[Callable[[], Awaitable[ByTenant]]]:
    """Yield a function that lists the tenants and returns the status of their outboxes.  keep: counts kept rows too."""
    from reliamq.outbox import SqlOutboxStore
    from reliamq.tenancy.database import TenantDatabase
    from reliamq.tenancy.directory import on_each, open_directory

    async def count(site: TenantDatabase) -> OutboxStatus:
        return await SqlOutboxStore(await site.engine(), keep=keep, tables=settings.tables).status()

    async def ask() -> ByTenant:
        await sites.refresh()
        return await on_each(sites.current.values(), count)

    async with open_directory(tenants, settings) as sites:
        yield ask


@asynccontextmanager
async def _asking_pauses(
    settings: Settings, specs: Sequence[TopicSpec]
) -> AsyncIterator[Callable[[], Awaitable[Mapping[str, Paused] | None]]]:
    """Yield a function that returns the paused groups, or None if the database does not tell them."""

    async def ask() -> Mapping[str, Paused] | None:
        try:
            return await store.read({group.name for spec in specs for group in spec.groups})
        except (NotPermitted, ConfigurationError, StoreUnavailable):  # the rest of the status needs no such table
            return None

    async with open_pauses(settings) as store:
        yield ask


def sum_of(tenants: ByTenant) -> OutboxStatus:
    """Return the status of all outboxes that answered, as if they were one.  Kept rows are left out."""
    known = [one for one in tenants.values() if isinstance(one, OutboxStatus)]
    return OutboxStatus(
        waiting=sum(one.waiting for one in known),
        parked=sum(one.parked for one in known),
        oldest_seconds=max((one.oldest_seconds for one in known if one.oldest_seconds is not None), default=None),
        retrying=sum(one.retrying for one in known),
        attempts=max((one.attempts for one in known), default=0),
    )


@asynccontextmanager
async def asking_all(
    backend: Backend, specs: Sequence[TopicSpec], settings: Settings, tenants: Tenants | None
) -> AsyncIterator[Callable[[], Awaitable[Status]]]:
    """Yield a function that returns the status of broker and outbox.  Do not call it again after it has raised."""

    async def ask() -> Status:
        found = await _of_several(backend, specs) if isinstance(backend, Brokers) else _of(specs, await ask_broker())
        found = replace(found, paused=await ask_pauses() if ask_pauses else {})
        if ask_tenants is None:
            return replace(found, outbox=ask_outbox and await ask_outbox())
        by_tenant = await ask_tenants()
        return replace(found, outbox=sum_of(by_tenant), tenants=by_tenant)

    outbox = asking_outbox(settings) if settings.database is not None and tenants is None else nullcontext()
    outboxes = nullcontext() if tenants is None else asking_tenants(settings, tenants)
    pauses = nullcontext() if settings.database is None else _asking_pauses(settings, specs)
    async with (
        asking_broker(backend, specs) as ask_broker,
        outbox as ask_outbox,
        outboxes as ask_tenants,
        pauses as ask_pauses,
    ):
        yield ask


def _of(specs: Sequence[TopicSpec], groups: Sequence[GroupStatus] | None) -> Status:
    """Return the status of one broker, without the outbox.  groups: what the broker told of these topics."""
    wanted = [(spec.name, group.name) for spec in specs for group in spec.groups]
    there = set(wanted) if groups is None else {(one.topic, one.group) for one in groups}
    return Status(groups, [one for one in wanted if one not in there], None)


async def _of_several(brokers: Brokers, specs: Sequence[TopicSpec]) -> Status:
    """Ask all brokers at the same time, and return their status without the outbox."""

    async def of_one(broker: Broker) -> Status:
        own = brokers.routes.specs_of(broker, specs)
        try:
            async with asking_broker(broker.backend, own) as ask:
                found = _of(own, await ask())
        except (BrokerUnavailable, NotPermitted) as error:
            return Status([], [], None, away={broker.name: error})
        untold = {broker.name: NotSupported(f"backend '{broker.backend.name}' does not tell what waits")}
        return replace(found, away=untold) if found.groups is None else found

    each = await asyncio.gather(*map(of_one, brokers.routes.in_use()))
    groups = [group for one in each for group in one.groups or ()]
    away = {name: error for one in each for name, error in one.away.items()}
    return Status(groups, [group for one in each for group in one.undeclared], None, away=away)
