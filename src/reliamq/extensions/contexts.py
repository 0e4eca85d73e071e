"""The parts of an application and of a worker that extensions may use."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Any

from reliamq.consuming.peers import Peers
from reliamq.durability.recent_losses import RecentLosses
from reliamq.handlers import Handler
from reliamq.handlers.handler import HandlerFactory
from reliamq.maintenance import MaintenanceRunner
from reliamq.monitoring import Listener
from reliamq.runtime.clock import Clock
from reliamq.runtime.waits import Effect, Reason
from reliamq.settings import Settings
from reliamq.spi import Backend, Confirmation, Message, TopicSpec
from reliamq.stores import Databases
from reliamq.telemetry.health import ComponentHealth
from reliamq.topics import Topic

__all__ = ["AppContext", "WorkerContext"]


@dataclass(frozen=True, slots=True, kw_only=True)
class AppContext:
    """The parts of an application. Most are functions, because settings are read late, and tests replace them.

    Attributes:
        topics: A live view of its topics, by name.
        get_handlers: Returns its handlers.
        handler_factory: Creates a handler.
        add_handler: Registers a handler and its topic.
        replace_topic: Moves the handlers of the topic with this name to a new topic, and removes the old one.
        has_inbox: Whether transactional handlers write to `reliamq_processed`. A user's own guard may not.
        has_own_leases: Whether the user has replaced the lease store.
        get_settings: Returns its settings.
        get_backend: Returns its backend, without connecting.
        get_specs: Returns what the brokers must have for its topics.
        create_databases: Returns a new `Databases`, to use with `async with`. This does not connect.
        borrow_databases: Yields the pools of `reliamq.Reliamq.transaction` if they are open in this event loop, and
            otherwise new ones.
        maintenance: Runs its periodic jobs.
        opened: Returns a context manager in which the application is open. It changes nothing if it is open already.
        publish: Publishes a message in its stored form, while the application is open.
    """

    topics: Mapping[str, Topic[Any]]
    get_handlers: Callable[[], Sequence[Handler]]
    handler_factory: HandlerFactory
    add_handler: Callable[[Handler], None]
    replace_topic: Callable[[str, Topic[Any]], None]
    has_inbox: bool
    has_own_leases: bool
    get_settings: Callable[[], Settings]
    get_backend: Callable[[], Backend]
    get_specs: Callable[[], Sequence[TopicSpec]]
    create_databases: Callable[[], Databases]
    borrow_databases: Callable[[], AbstractAsyncContextManager[Databases]]
    maintenance: MaintenanceRunner
    opened: Callable[[], AbstractAsyncContextManager[object]]
    publish: Callable[[Message], Awaitable[Confirmation]]


@dataclass(frozen=True, slots=True)
class WorkerContext:
    """The parts of a running worker.

    Attributes:
        settings: The application's settings.
        clock: The application's clock, which tests can control.
        databases: The application's database, or those of its tenants. `for_each` works with both.
        groups: The topic and the name of each group that the worker runs.
        add_listener: Adds a listener for this worker only. Call it while entering `Extension.running`.
        losses: Tells a handler whether its database has lost data.
        resubscribe: Makes the consumers of a topic finish their running handlers, and open new subscriptions.
        health_of: Returns the health of the consumers of one of `groups`.
        peers: The other workers of each group. A startup step fills it.
    """

    settings: Settings
    clock: Clock
    databases: Databases
    groups: Collection[tuple[str, str]]
    add_listener: Callable[[Listener], None]
    losses: RecentLosses
    resubscribe: Callable[[str], None]
    health_of: Callable[[tuple[str, str]], Sequence[ComponentHealth]]
    peers: dict[tuple[str, str], Peers]

    def runs_group(self, name: str) -> bool:
        """Return whether the worker runs a consumer group on any topic."""
        return any(group == name for _, group in self.groups)

    def update_wait(self, key: tuple[str, str], reason: Reason, *, applies: bool, detail: str = "") -> None:
        """Add or remove a reason for which the consumers of one of `groups` wait."""
        for health in self.health_of(key):
            health.waits.update(reason, applies=applies, detail=detail)

    def wait_detail(self, key: tuple[str, str], reason: Reason) -> str | None:
        """Return the detail of a reason for which one of `groups` waits, or None if it does not apply."""
        return self.health_of(key)[0].waits.detail_of(reason)

    def is_held(self, key: tuple[str, str]) -> bool:
        """Return whether a group is left out of the registration, and gets no scheduled runs."""
        return any(health.waits.effect is Effect.UNREGISTER for health in self.health_of(key))
