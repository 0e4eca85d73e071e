"""Marks maintenance jobs, and the work that may wait for their database connection instead of opening another one."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

__all__ = ["has_job_priority", "job_priority", "low_priority", "may_wait_for_jobs"]

_is_job = ContextVar("reliamq_has_job_priority", default=False)
_is_low = ContextVar("reliamq_is_low_priority", default=False)


@contextmanager
def job_priority() -> Iterator[None]:
    """Mark the block as housekeeping, for whose connection only other jobs and work of low priority wait."""
    token = _is_job.set(True)
    try:
        yield
    finally:
        _is_job.reset(token)


@contextmanager
def low_priority(*, when: bool = True) -> Iterator[None]:
    """Let the block wait up to two seconds for a job's connection, so that an idle process needs only that one."""
    token = _is_low.set(when)
    try:
        yield
    finally:
        _is_low.reset(token)


def has_job_priority() -> bool:
    """Return whether the current task is inside `job_priority`."""
    return _is_job.get()


def may_wait_for_jobs() -> bool:
    """Return whether the current task is inside `job_priority` or `low_priority`."""
    return _is_job.get() or _is_low.get()
