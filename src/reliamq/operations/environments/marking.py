"""Sets and removes the marks of an application's servers."""

from __future__ import annotations

from collections.abc import Sequence

from reliamq.app import Internals, Reliamq, databases_of
from reliamq.deployment.environment.servers import all_brokers, server_marks
from reliamq.deployment.registry.marks import ServerMark
from reliamq.deployment.state.checks.former_brokers import find_former_brokers, read_routes
from reliamq.deployment.state.layout import Layout
from reliamq.group_catalog.storage import DeploymentStore
from reliamq.runtime.environment import require_environment
from reliamq.settings import masked
from reliamq.spi import ConfigurationError
from reliamq.stores import Databases
from reliamq.stores.lock_table.environment import DatabaseMark

__all__ = ["database_marks", "environment_of", "mark_servers", "unmark_servers"]


def environment_of(app: Reliamq) -> str:
    """Return the setting `environment`, or raise ConfigurationError."""
    if app.settings.environment is None:
        raise ConfigurationError("the setting 'environment' is missing; run this with the settings of the deployment")
    return app.settings.environment


async def database_marks(databases: Databases) -> Sequence[DatabaseMark]:
    """Return the marks of the database in the settings and of each tenant."""
    settings = databases.settings
    engines = [] if settings.database is None else [await databases.main_engine("a mark")]
    if databases.has_tenants:
        tenants = await databases.tenant_names()
        await databases.start_refreshing()
        engines += [await databases.engine(tenant) for tenant in tenants]

    marks = [DatabaseMark(engine, settings) for engine in engines]
    return list({mark.label: mark for mark in marks}.values())


async def mark_servers(app: Reliamq, *, force: bool = False, dry_run: bool = False) -> Sequence[str]:
    """Mark all servers with the setting `environment`, and return those that had no mark. It is safe to repeat.

    Args:
        app: The application. Its missing tables are created.
        force: Mark although another environment seems to use a server.
        dry_run: Only run the checks.

    Raises:
        ConfigurationError: A server belongs to another environment, or seems to. Nothing was marked.
    """
    environment = environment_of(app)
    async with databases_of(app) as databases:
        found = await _read_all(app, databases)
        for mark, name in found:
            require_environment(environment, name, mark.label)

        unmarked = [mark for mark, name in found if name is None]
        if unmarked and not force:
            await _refuse_other_processes(app, environment)
            if any(isinstance(mark, DatabaseMark) for mark in unmarked):
                await _refuse_former_brokers(app, databases)

        if not dry_run:
            if databases.has_outbox:
                await app.create_tables()
            for mark, _ in found:
                await mark.write(environment)

    return [mark.label for mark in unmarked]


async def unmark_servers(app: Reliamq, *, dry_run: bool = False) -> Sequence[str]:
    """Remove the marks of the application's own environment, and return their servers. Other marks stay."""
    environment = environment_of(app)
    async with databases_of(app) as databases:
        own = [mark for mark, name in await _read_all(app, databases) if name == environment]
        if not dry_run:
            for mark in own:
                await mark.remove()

    return [mark.label for mark in own]


async def _read_all(app: Reliamq, databases: Databases) -> Sequence[tuple[DatabaseMark | ServerMark, str | None]]:
    marks: list[DatabaseMark | ServerMark] = [*await database_marks(databases), *server_marks(Internals(app).context)]
    return [(mark, await mark.read()) for mark in marks]


async def _refuse_other_processes(app: Reliamq, environment: str) -> None:
    for broker in all_brokers(Internals(app).context):
        for process in (await read_routes(broker)).live_registrations():
            if process.environment not in (None, environment):
                setting = f"environment {process.environment!r}" if process.environment else "no environment"
                raise ConfigurationError(
                    f"nothing was marked, because service {process.service!r} runs on {masked(broker.url)} with "
                    f"{setting}, and would be stopped; check that this is a broker of {environment!r}, deploy the "
                    "setting to that service or stop it, and try again after 20 s"
                )


async def _refuse_former_brokers(app: Reliamq, databases: Databases) -> None:
    state = await DeploymentStore(databases).read()
    for former in await find_former_brokers(Layout(Internals(app).context), state):
        if not former.is_drained:
            raise ConfigurationError(
                f"nothing was marked, because the database was used with another broker, {former.url}, so it may be "
                "another environment's database, or a copy that was not reset; check the setting 'database'"
            )
