"""Gives each attempt its own tenant of django-tenants in synchronous tests, where all share the test's connections."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from contextlib import ExitStack, contextmanager
from typing import Any

from django.db import connections

__all__ = ["AttemptTenants"]


class AttemptTenants(Executor):
    """The tenants that one attempt has selected. As an executor, it runs functions with them in the test's thread."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self._selected: dict[str, tuple[object, bool]] = {}

    def submit[T](self, function: Callable[..., T], /, *arguments: Any, **options: Any) -> Future[T]:
        return self._executor.submit(self.selected()(function), *arguments, **options)

    @contextmanager
    def selected(self) -> Iterator[None]:
        """Select the attempt's tenants, at first the public schema, and afterwards those of the test again."""
        with ExitStack() as stack:
            for connection in connections.all():
                if not hasattr(connection, "set_schema_to_public"):
                    continue

                stack.callback(connection.set_tenant, connection.tenant, connection.include_public_schema)
                stack.callback(self._remember, connection)
                if connection.alias in self._selected:
                    connection.set_tenant(*self._selected[connection.alias])
                else:
                    connection.set_schema_to_public()
            yield

    def _remember(self, connection: Any) -> None:
        self._selected[connection.alias] = (connection.tenant, connection.include_public_schema)
