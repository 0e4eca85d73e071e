"""The kit on a real PostgreSQL, with calls that fail when a test says so."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from reliamq.backends import open_backend
from reliamq.logkit import Log, LogBackend, ownership, share, subscription
from reliamq.spi import BrokerUnavailable

Fails = Callable[[str, tuple[Any, ...]], str | None]
"""Gets the name and the arguments of a call.  Says whether it fails "before" or "after" it has had its effect."""


class Failing:
    def __init__(self, log: Log, fails: Fails) -> None:
        self._log, self._fails, self.atomic, self.largest, self.aclose = log, fails, log.atomic, log.largest, log.aclose

    def __getattr__(self, name: str) -> Any:
        async def call(*arguments: Any) -> Any:
            if (when := self._fails(name, arguments)) == "before":
                raise BrokerUnavailable("test", "the request got lost")
            answer = await getattr(self._log, name)(*arguments)
            if when == "after" and name == "append":
                return [TimeoutError()] * len(answer)
            if when == "after":
                raise BrokerUnavailable("test", "the answer got lost")
            return answer

        return call


def backend_on(url: str, fails: Fails = lambda *_: None, **settings: object) -> LogBackend:
    backend = open_backend(url, {"postgresql": {"shares": 1, "member_timeout_seconds": 2, **settings}})
    assert isinstance(backend, LogBackend)
    return replace(backend, make_log=lambda: Failing(backend.make_log(), fails))


@pytest.fixture
def short_periods(monkeypatch: pytest.MonkeyPatch) -> None:
    """A retry of more than 0.3 seconds is a long one, and readers look at least that often."""
    monkeypatch.setattr(subscription, "LONG", timedelta(seconds=0.3))
    for module in (share, ownership):
        monkeypatch.setattr(module, "PERIOD_SECONDS", 0.2)
    monkeypatch.setattr(ownership, "RETURN_EARLY_SECONDS", 0.1)
    monkeypatch.setattr("reliamq_postgresql.notifications.MAX_WAIT_SECONDS", 0.1)
