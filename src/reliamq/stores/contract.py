"""The interface to an application's databases, with or without tenants."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, Self

import anyio

from reliamq.runtime.sharing import KeepAlive
from reliamq.settings import Settings
from reliamq.spi import ConfigurationError, EffectGuard, Message, OutboxClaims, Publisher
from reliamq.stores.setup import TransactionSetup
from reliamq.telemetry.health import ComponentHealth

if TYPE_CHECKING:  # these load SQLAlchemy
    from sqlalchemy import Engine, Table
    from sqlalchemy.ext.asyncio import AsyncEngine

    from reliamq.consuming.scope import Scope
    from reliamq.database.native import NativeSource
    from reliamq.idempotency import TransactionGuard
    from reliamq.outbox import SqlOutboxStore

__all__ = [
    "Databases",
    "InboxFactory",
    "OutboxOpener",
    "Relays",
    "SessionSource",
    "relay_options",
    "require_database",
]


type InboxFactory = Callable[[AsyncEngine | None, Engine | None], TransactionGuard]
"""Creates the guard of one database from its async engine and, for handlers in threads, its sync engine."""
type OutboxOpener = Callable[[], AbstractAsyncContextManager[OutboxClaims]]


class SessionSource(Protocol):
    """The engines for the user's own transactions on one database."""

    async def session_engine(self) -> AsyncEngine:
        """Return the engine for async sessions."""

    def sync_engine(self) -> Engine:
        """Return the engine for sessions in threads."""

    async def native_source(self, connection_class: str) -> NativeSource:
        """Return the pool for native connections of the named class."""

    def reserve_sync_connection(self) -> AbstractAsyncContextManager[None]:
        """Wait in the event loop for a free connection of `sync_engine`, and reserve it for the block."""


class Relays(Protocol):
    """The relays of all outboxes of an application.

    Attributes:
        health: Their combined health.
    """

    health: ComponentHealth

    async def run(self, publishing: AbstractAsyncContextManager[Publisher], stop: anyio.Event) -> None:
        """Open the outboxes, enter `publishing`, and relay messages until `stop` is set."""


class Databases(ABC):
    """The databases that hold an application's outboxes and inboxes: a single one, or one for each tenant.

    Engines are created on first use and closed when `async with` ends. An instance cannot be reused. Each purpose
    (handlers, relay, commands) has its own instance and pools. Maintenance jobs share one pool for each database, and
    so does all background work for tenants.

    Args:
        settings: The application's settings.
        extra_tables: Tables to create next to each outbox.
        setup: The connections and sessions for the user's transactions.
        cache: If given, reliamq's own statements use the shared engines, and this keeps them open afterwards.

    Attributes:
        settings: The application's settings.
        has_tenants: Whether each tenant has its own tables.
    """

    has_tenants: ClassVar[bool]

    def __init__(
        self,
        settings: Settings,
        extra_tables: Sequence[Table] = (),
        setup: TransactionSetup | None = None,
        cache: KeepAlive | None = None,
    ) -> None:
        self.settings = settings
        self._extra_tables = extra_tables
        self.setup = setup or TransactionSetup()
        self._verified: set[Engine] = set()
        self._cache = cache
        self._engines: dict[str, AsyncEngine] = {}
        self._shared: AsyncEngine | None = None
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Stop the background work and close all engines."""
        await self._stack.aclose()

    async def main_engine(self, feature: str) -> AsyncEngine:
        """Return the engine of the database in the settings. Raises the error of `require_database` without one."""
        return await self.engine_at(require_database(self.settings, feature))

    async def engine_at(self, url: str) -> AsyncEngine:
        """Return the engine of any database. Raises the errors of `reliamq.database.open_engine`."""
        from reliamq.database.pools import open_shrinking_engine, shared_engines

        if self._cache is not None:
            return (await self._cache.get(shared_engines.instance(url))).engine

        if url not in self._engines:
            self._engines[url] = await self._stack.enter_async_context(open_shrinking_engine(url))
        return self._engines[url]

    async def verify_application_engines(
        self, *, is_async: bool | None = None, through: Callable[[Engine], Engine] | None = None
    ) -> None:
        """Check once that the engines of `use_sessions`, or that of one kind, lead to the main database.

        Args:
            is_async: The kind, or None for both.
            through: Returns an equivalent engine, with which to connect.

        Raises:
            ConfigurationError: One does not.
            OSError: The database is unreachable. This may also be a SQLAlchemy error.
        """
        for kind in self.setup.factories if is_async is None else [is_async]:
            engine = self.setup.engine_for(self.settings.database, is_async=kind)
            if engine is None or engine in self._verified:
                continue

            from reliamq.database.pools import shared_engines
            from reliamq.database.sessions.verification import verify_engine
            from reliamq.outbox.table import outbox_tables

            async with shared_engines.use(require_database(self.settings, "use_sessions")) as shared:
                equivalent = engine if through is None else through(engine)
                await verify_engine(equivalent, shared.engine, outbox_tables(self.settings.tables).message)
            self._verified.add(engine)

    async def share_main_engine(self) -> None:
        """Make `main_engine` and `loop_engine` return the engine of the maintenance jobs, where that is safe.

        It is not with tenants, whose blocked queries can fill that pool. On SQLite, there is no connection to save.
        """
        url = self.settings.database
        if url is None or url.startswith("sqlite") or self.has_tenants:
            return

        from reliamq.database.pools import shared_engines

        self._shared = (await self._stack.enter_async_context(shared_engines.use(url))).engine
        self._engines[url] = self._shared

    async def loop_engine(self, feature: str) -> AsyncEngine:
        """Return an engine of the main database for one background loop: the shared one, or else a new one."""
        from reliamq.database import open_engine

        url = require_database(self.settings, feature)
        return self._shared or await self._stack.enter_async_context(open_engine(url))

    # --- tables ----------------------------------------------------------------------------------------------------

    @abstractmethod
    async def prepare(self, create_tables: Callable[[], Awaitable[None]]) -> None:
        """Create missing tables at startup. A tenant's error is only logged.

        Args:
            create_tables: Creates the tables of a single database. Django's application checks its migrations there.
        """

    @abstractmethod
    async def create_tables(self, tenant: str | None) -> None:
        """See `reliamq.Reliamq.create_tables`."""

    @abstractmethod
    async def startup_engines(self) -> Sequence[AsyncEngine]:
        """Return the engines that startup may check. A tenant's is omitted, so that it cannot stop the others."""

    # --- outboxes --------------------------------------------------------------------------------------------------

    @property
    def has_outbox(self) -> bool:
        """False if the application has neither a database nor tenants."""
        return self.has_tenants or self.settings.database is not None

    def require(self, feature: str) -> None:
        """Raise a ConfigurationError which says that `feature` needs a database, unless there is one."""
        if not self.has_outbox:
            require_database(self.settings, feature)

    @abstractmethod
    def check_tenant(self, argument: str, tenant: str | None) -> None:
        """Raise ConfigurationError if a `tenant=` argument is missing, or is given although there are no tenants."""

    @abstractmethod
    def owners_of(self, message: Message) -> Sequence[str | None]:
        """Return the database that a message belongs to, keyed as in `for_each`, or nothing if it lacks its tenant."""

    @abstractmethod
    async def tenant_names(self) -> Sequence[str | None]:
        """Return the tenant of each outbox: `[None]` for a single database, and `[]` without a database."""

    @abstractmethod
    async def tenant_urls(self) -> Sequence[str]:
        """Return the URLs of the tenants' databases, except the one in the settings."""

    @abstractmethod
    async def engine(self, tenant: str | None) -> AsyncEngine:
        """Return the engine of one outbox.

        Raises:
            ConfigurationError: There is no database, or `tenant` is not among `tenant_names`.
        """

    @abstractmethod
    async def for_each[T](
        self, work: Callable[[AsyncEngine], Awaitable[T]], *, feature: str = "the outbox"
    ) -> Mapping[str | None, T | Exception]:
        """Call `work` with the engine of each outbox, concurrently.

        Args:
            work: The operation. For a tenant, it times out after ten seconds.
            feature: What needs the database, for the error if none is configured.

        Returns:
            The results by tenant name. A tenant's error is returned as its result, so that it affects no other tenant.
            A single database has the key `None`, and its error is raised.
        """

    async def open_outbox(self, tenant: str | None) -> SqlOutboxStore:
        """Return the outbox store of a tenant, from an instance that is used for nothing else."""
        return self.outbox(await self.engine(tenant))

    def outbox(self, engine: AsyncEngine) -> SqlOutboxStore:
        """Return the outbox store for an engine from `engine` or `for_each`."""
        from reliamq.outbox import SqlOutboxStore

        return SqlOutboxStore(
            engine,
            max_attempts=self.settings.relay.attempts,
            keep=self.settings.outbox.keep,
            tables=self.settings.tables,
            has_tenants=self.has_tenants,
        )

    @abstractmethod
    def relays(self, open_outbox: OutboxOpener | None = None) -> Relays:
        """Return the relays of all outboxes.

        Args:
            open_outbox: Replaces the outbox of a single database. It does not apply to tenants.
        """

    @abstractmethod
    async def for_transaction(self, tenant: str | None) -> SessionSource:
        """Return the engines for `reliamq.Reliamq.transaction`. A new tenant's tables are created first."""

    # --- workers ---------------------------------------------------------------------------------------------------

    @abstractmethod
    async def start_refreshing(self) -> None:
        """Refresh the list of tenants in the background. Until this is called, each operation lists them anew."""

    @abstractmethod
    def open_inbox(
        self, create_guard: InboxFactory, *, in_threads: bool, connection_classes: Collection[str] = ()
    ) -> AbstractAsyncContextManager[Mapping[str, EffectGuard]]:
        """Open the guards of `effects="transaction"`: "transaction" for sessions, and one for each connection class.

        Args:
            create_guard: Creates the guard of one database.
            in_threads: Whether any handler needs a sync engine.
            connection_classes: The names of the native connections that handlers take.
        """

    @abstractmethod
    async def shrink_handler_pools(self, url: str, seconds: float) -> None:
        """Close the connections of `open_inbox` to a database that have been unused for this long, except the last."""

    @abstractmethod
    def inbox_guards(self, guard: EffectGuard) -> Mapping[str | None, TransactionGuard]:
        """Return the open guard of each database behind the guard of `effects="transaction"`, keyed as in `for_each`.

        A custom guard has none, unless it is a `TransactionGuard`.
        """

    @abstractmethod
    def scope_leases(self, guard: EffectGuard) -> EffectGuard:
        """Adapt the guard of `effects="lease"`, so that equal message ids of different tenants do not collide."""

    @property
    @abstractmethod
    def scope(self) -> Scope | None:
        """Selects the database of each message during its attempt. None if there is only one."""

    @property
    @abstractmethod
    def is_in_main_database(self) -> bool:
        """Whether every inbox is in the database that the settings name."""


def require_database(settings: Settings, feature: str) -> str:
    """Return the database URL, or raise a ConfigurationError which says that `feature` needs one."""
    if settings.database is None:
        raise ConfigurationError(f"{feature} needs a database; set RELIAMQ_DATABASE or 'database' in reliamq.toml")
    return settings.database


def relay_options(settings: Settings) -> dict[str, Any]:
    """Return the keyword arguments of `reliamq.outbox.Relay` that come from the settings."""
    return {
        "tables": settings.tables,
        "batch": settings.relay.batch,
        "batch_bytes": settings.relay.batch_bytes,
        "poll": settings.relay.poll,
        "lease": settings.relay.lease,
        "deadline": settings.relay.deadline,
    }
