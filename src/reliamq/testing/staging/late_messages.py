"""Fails a test in which a message was added after the last commit of its session, and was therefore lost."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

from reliamq.outbox.uncommitted import discard_listeners

__all__ = ["failing_on_late_messages"]


@contextmanager
def failing_on_late_messages() -> Iterator[None]:
    """Raise AssertionError after the block if a session has discarded such a message in it."""
    reports: list[str] = []

    def note(report: str) -> None:
        # A test of a function that leaves the commit to its caller ends when a fixture closes the session
        if not os.environ.get("PYTEST_CURRENT_TEST", "").endswith("(teardown)"):
            reports.append(report)

    discard_listeners.append(note)
    try:
        yield
    finally:
        discard_listeners.remove(note)

    if reports:
        raise AssertionError(reports[0])
