"""Decides which connections or threads each handler of a worker shares with other subscriptions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial

from reliamq.app.guards import Guards
from reliamq.handlers import Handler
from reliamq.handlers.handler import CALL_GUARD, call_of
from reliamq.handlers.repeatable import THREADS
from reliamq.runtime.fair_limiter import FairLimiter
lazy from reliamq.consuming.slots import Slots

__all__ = ["Limiters"]

CONNECTIONS = "transaction"


class Limiters:
    """The limiters of one worker: one for the connections to each database, and one for the threads of each guard."""

    def __init__(self, guards: Guards) -> None:
        self._settings = guards.settings
        self._scope = guards.databases.scope
        self._databases = guards.databases
        self._budgets = AsyncExitStack()
        self._has_inbox = guards.has_inbox
        self._by_database: dict[str, FairLimiter] = {}

        uses = {
            (resource, handler.topic.name, handler.group)
            for handler in guards.handlers
            for resource in self._resources_of(handler)
        }
        self._subscriptions = Counter(resource for resource, _, _ in uses)
        self._threads: dict[str | None, FairLimiter] = {
            resource: FairLimiter(THREADS, count)
            for resource, count in self._subscriptions.items()
            if resource not in (None, CONNECTIONS)
        }

    def connections(self, url: str) -> FairLimiter:
        """Return the limiter for all transactions of handlers in one database, whichever pool they use."""
        if url not in self._by_database:
            self._by_database[url] = self._create_for_database(url)
        return self._by_database[url]

    def _create_for_database(self, url: str) -> FairLimiter:
        from reliamq.stores.connection_budget import ConnectionBudget  # it loads SQLAlchemy

        size = 1 if url.startswith("sqlite") else self._settings.database_pool_size
        limiter = FairLimiter(self._databases.setup.limit_connections(url, size), self._subscriptions[CONNECTIONS])
        budget = ConnectionBudget(url, limiter, partial(self._databases.shrink_handler_pools, url))
        self._budgets.push_async_callback(budget.aclose)
        return limiter

    async def aclose(self) -> None:
        """Stop following the servers' free connections."""
        await self._budgets.aclose()

    def slots_of(self, handler: Handler, *, record_wait: Callable[[float], None]) -> tuple[Slots, Slots]:
        """Return the slots for a handler, and those for its external call."""
        key = handler.topic.name, handler.group
        own, call = self._resources_of(handler)
        return Slots(partial(self._find, own), key, record_wait), Slots(partial(self._find, call), key, record_wait)

    def _resources_of(self, handler: Handler) -> tuple[str | None, str | None]:
        call = call_of(handler)
        of_call = None if call is None or call.handler.is_async else CALL_GUARD

        if handler.effects == "transaction":  # the capacity of a user's own guard is unknown
            return CONNECTIONS if self._has_inbox else None, of_call
        return None if handler.is_async else handler.effects, of_call

    def _find(self, resource: str | None) -> FairLimiter | None:
        if resource != CONNECTIONS:
            return self._threads.get(resource)

        url = self._settings.database if self._scope is None else self._scope.database_url()
        return None if url is None else self.connections(url)
