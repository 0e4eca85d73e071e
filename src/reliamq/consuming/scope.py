"""Lets a feature such as multi-tenancy set up context around each attempt, and keep batches apart."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable
from typing import Protocol

from reliamq.spi import Delivery

__all__ = ["Scope"]


class Scope(Protocol):
    """Runs around admission, middleware and guard. Unlike middleware, it does not prevent a shared commit."""

    def key_of(self, delivery: Delivery) -> Hashable:
        """Return the scope of a message, or None. Only messages with equal keys share a batch. This must not raise."""
        ...

    def database_url(self) -> str | None:
        """Within `run`, return the database of the current scope, or None if it has none."""
        ...

    async def run(self, delivery: Delivery, call_next: Callable[[], Awaitable[None]]) -> None:
        """Await `call_next()` once within the scope of a message, or raise. A batch passes its first delivery."""
        ...
