"""Fails a test in which a message was added after the last commit of its session, and was therefore lost."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from reliamq.outbox.uncommitted import discard_listeners, forget_messages, noting_commits, report_late_messages

__all__ = ["checking_flask_requests", "failing_on_late_messages"]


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


@contextmanager
def checking_flask_requests() -> Iterator[None]:
    """Report a late message when its request ends. A fixture that holds the context keeps the session open."""
    if (flask := sys.modules.get("flask")) is None:
        yield
        return

    def begin(_application: object, **_: object) -> None:
        sessions.clear()

    def finish(_application: object, response: Any, **_: object) -> None:
        for session in list(sessions):
            (report_late_messages if response.status_code < 400 else forget_messages)(session)

    with (
        noting_commits() as sessions,
        flask.request_started.connected_to(begin),
        flask.request_finished.connected_to(finish),
    ):
        yield
