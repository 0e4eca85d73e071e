"""The extension point for features that need tables, handler parameters, a background task or events. It is private.

An extension subclasses `Extension`, overrides the hooks that it needs, and is added before any handler that uses its
parameters:

    app._add_extension(History())

Retries, the inbox and acknowledgements are not extensions, because safety must not be removable.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING

from reliamq.app.environment import Environment
from reliamq.brokers import Brokers
from reliamq.consuming.pause_state import PauseState
from reliamq.handlers.parameters import Parameter
from reliamq.monitoring import DatabaseMonitor, Listener, PublishedBatch
from reliamq.settings import Settings, TableSettings
from reliamq.stores import Databases

if TYPE_CHECKING:
    from sqlalchemy import Table

__all__ = ["Extension", "Listener", "Parameter", "PublishedBatch", "WorkerContext", "listeners_of"]


@dataclass(frozen=True, slots=True)
class WorkerContext:
    """The parts of a worker that extensions may use.

    Attributes:
        settings: The application's settings.
        environment: Where the application runs. Use its clock, which tests can control.
        databases: The application's database, or those of its tenants. `for_each` works with both.
        groups: The topic and the name of each group that the worker runs.
        pause_states: Whether each group that the worker runs is paused, by group name.
        database_monitor: Whether the database in the settings is reachable.
        add_listener: Adds a listener for this worker only. Call it while entering `Extension.running`.
    """

    settings: Settings
    environment: Environment
    databases: Databases
    groups: Collection[tuple[str, str]]
    pause_states: Mapping[str, PauseState]
    database_monitor: DatabaseMonitor
    add_listener: Callable[[Listener], None]


class Extension:
    """A feature that plugs into an application. Every hook is optional."""

    def tables(self, settings: TableSettings) -> Sequence[Table]:
        """Return the tables to create next to each outbox, with the prefix and the schema in `settings`.

        They are created in this order, at startup and for each new tenant. `reliamq.metadata` does not include them.
        A table is optional if its `info` has `reliamq.stores.optional_tables.OPTIONAL_FOR`. This hook is not called for
        an application without a database.
        """
        return ()

    def parameters(self) -> Mapping[type, Parameter]:
        """Return the types that handlers can take as parameters. See `reliamq.handlers.parameters`."""
        return {}

    async def opened(self, brokers: Brokers, databases: Databases) -> None:
        """Run the last step of `async with app`. An error fails the startup. `databases` is closed afterwards."""

    def relaying(self, databases: Databases) -> AbstractAsyncContextManager[object]:
        """Return a context manager that stays entered while a relay runs on `databases`."""
        return nullcontext()

    def running(self, worker: WorkerContext) -> AbstractAsyncContextManager[object]:
        """Return a context manager that stays entered while a worker runs, usually to run a background task.

        It is entered before the worker subscribes, and exited after the consumers have stopped. An error while entering
        it stops the worker. For a periodic task, return `background_tasks(poll(step, every, on_error))`.
        """
        return nullcontext()

    def listener(self) -> Listener | None:
        """Return the callbacks for events, if any. This is called whenever a publisher, a relay or a worker starts."""
        return None


def listeners_of(extensions: Sequence[Extension]) -> Sequence[Listener]:
    """Return the listeners of those extensions that have one now."""
    return [listener for extension in extensions if (listener := extension.listener()) is not None]
