"""Marks the work that may wait for the database connection of a maintenance job, instead of opening another one."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

__all__ = ["is_low_priority", "low_priority"]

_is_low = ContextVar("reliamq_is_low_priority", default=False)


@contextmanager
def low_priority(*, when: bool = True) -> Iterator[None]:
    """Let the block wait up to two seconds for a job's connection, so that an idle process needs only that one."""
    token = _is_low.set(when)
    try:
        yield
    finally:
        _is_low.reset(token)


def is_low_priority() -> bool:
    """Return whether the current task is inside `low_priority`."""
    return _is_low.get()
