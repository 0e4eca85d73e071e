"""Compares the setting `environment` with the marks of an application's servers."""

from __future__ import annotations

import logging
from collections.abc import Awaitable
from contextlib import nullcontext

from reliamq.brokers.composite import members_of
from reliamq.brokers.first_contact import run_check
from reliamq.deployment.environment.servers import READ_SECONDS, all_brokers, broker_mark, database_mark, lease_mark
from reliamq.deployment.registry.marks import ServerMark
from reliamq.extensions import AppContext
from reliamq.outages import may_be_transient
from reliamq.runtime.environment import WrongEnvironment, require_environment
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.inactivity import inactivity_timeout
from reliamq.runtime.tasks import gather_all
from reliamq.settings import masked
from reliamq.spi import Backend, BrokerUnavailable, ConfigurationError, KeepsMetadata
from reliamq.stores import Databases
from reliamq.telemetry import otel

__all__ = ["EnvironmentVerifier"]

logger = logging.getLogger("reliamq.deployment")


class MarkUnavailable(BrokerUnavailable):
    """A broker responds, but its metadata does not."""


class EnvironmentVerifier:
    """The checks of one application. They change nothing, and raise WrongEnvironment or the error of an outage."""

    def __init__(self, app: AppContext) -> None:
        self._app = app

    @property
    def _environment(self) -> str | None:
        return self._app.get_settings().environment

    async def check_database(self) -> None:
        """Check the database in the settings, if there is one."""
        settings = self._app.get_settings()
        if settings.database is None:
            return

        from reliamq.database.connecting.server_limit import retry_while_full

        with otel.quiet():
            async with self._app.maintenance.databases() as databases:
                await retry_while_full(database_mark(await databases.main_engine("a mark"), settings).check)

    async def check_database_if_up(self) -> None:
        """Do what `check_database` does, before work that can go on without the database."""
        await _unless_down(self.check_database())

    async def check_outbox(self, databases: Databases, tenant: str | None) -> None:
        """Check the database of one outbox."""
        await database_mark(await databases.engine(tenant), databases.settings).check()

    async def check_leases(self) -> None:
        """Check the server in the setting `leases`, if there is one."""
        if (mark := lease_mark(self._app.get_settings())) is not None:
            await self._check_mark(mark)

    async def check_broker(self, backend: Backend) -> None:
        """Check a single broker, or those brokers of a migration that respond."""
        if len(members := members_of(backend)) > 1:
            await gather_all(_unless_down(self.check_broker(member)) for member in members)
        elif isinstance(backend, KeepsMetadata):
            await run_check(backend, self._check_single_broker)

    async def _check_single_broker(self, backend: Backend) -> None:
        # Opening the storage tells an outage of the broker from one of its metadata
        async with backend.storage() if backend.capabilities.networked else nullcontext():
            try:
                async with inactivity_timeout(READ_SECONDS):
                    await self._check_mark(broker_mark(backend))
            except (BrokerUnavailable, TimeoutError) as error:
                # Deleting a group must work during a RabbitMQ alarm. Processes check again when they read the routes
                detail = f"cannot read the mark of its environment: {summarize_error(error)}"
                if self._environment is not None and not await self._has_used(backend):
                    raise MarkUnavailable(backend.url, detail) from error
                logger.info("%s: %s", masked(backend.url), detail)

    async def check_change(self) -> None:
        """Check all servers before an operator changes a broker. Other servers may be down during that change."""
        await self._check_brokers()
        try:
            await self.check_database_if_up()
        except ConfigurationError as error:
            if self._environment is not None or isinstance(error, WrongEnvironment):
                raise
            logger.debug("cannot read the database's mark: %s", error)  # a change that needs the database fails later
        await _unless_down(self.check_leases())

        async with self._app.create_databases() as databases:
            if databases.has_tenants:
                results = await databases.for_each(lambda engine: database_mark(engine, databases.settings).check())
                for result in results.values():
                    if isinstance(result, WrongEnvironment):
                        raise result

    async def check_stores(self) -> None:
        """Check the database, and the server in the setting `leases` unless it is down."""
        await self.check_database()
        await _unless_down(self.check_leases())

    async def _check_brokers(self) -> None:
        brokers = all_brokers(self._app)
        if len(brokers) == 1:
            await self.check_broker(brokers[0])
        else:
            await gather_all(_unless_down(self.check_broker(broker)) for broker in brokers)

    async def _check_mark(self, mark: ServerMark) -> None:
        try:
            name = await mark.read()
        except ConfigurationError as error:
            if self._environment is not None:
                raise
            logger.debug("cannot read the mark of %s: %s", mark.label, error)  # version 0.3 needed no such permission
        else:
            require_environment(self._environment, name, mark.label)

    async def _has_used(self, backend: Backend) -> bool:
        """Return whether the application's database has recorded this broker's URL."""
        async with self._app.maintenance.databases() as databases:
            if not databases.has_outbox:
                return False

            from reliamq.group_catalog.storage import DeploymentStore

            state = await DeploymentStore(databases).read()
        return any(masked(backend.url) in urls for topic in state.topics.values() for urls in topic.brokers.values())


async def _unless_down(check: Awaitable[None]) -> None:
    try:
        await check
    except Exception as error:
        if isinstance(error, MarkUnavailable) or not may_be_transient(error):
            raise
        logger.debug("cannot read the mark of a server that is down: %s", summarize_error(error))
