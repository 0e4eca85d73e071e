"""A circuit breaker with more failing messages than it remembers, in the least favorable order of deliveries."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta

import pytest

from reliamq import Backoff, CircuitBreaker
from reliamq.consuming.circuit_breaker import BreakerStateMachine
from reliamq.consuming.postponed import Postponed
from reliamq.testing.staging.clock import StageClock

PAUSE = timedelta(seconds=10)
POISON_TIMEOUT = timedelta(minutes=1)
HEALTHY = "healthy"


class Consumer:
    """Delivers messages to a breaker in a fixed order. Every message but ``HEALTHY`` is a poison message."""

    def __init__(self) -> None:
        self.clock = StageClock(0)
        self.handled: set[str] = set()
        self.counted: set[str] = set()
        outage = CircuitBreaker(on=ConnectionError, pause=PAUSE, longest_pause=PAUSE, patience=POISON_TIMEOUT)
        self._breaker = BreakerStateMachine(outage, Backoff(), "test", self.clock)

    def deliver(self, messages: Iterable[str]) -> None:
        for message in messages:
            try:
                call = self._breaker.admit(message)
            except Postponed:
                continue

            if message == HEALTHY:
                self.handled.add(message)
                self._breaker.record_success(call)
            elif self._breaker.record_failure(call, ConnectionError()) is None:
                self.counted.add(message)
            self._breaker.leave(call)

    def wait_out_pause(self) -> None:
        self.clock.move_past(self.clock.now() + PAUSE.total_seconds())


@pytest.fixture
def consumer(monkeypatch: pytest.MonkeyPatch) -> Consumer:
    """A consumer whose breaker is open, and remembers ``first`` and ``second`` but not ``third``."""
    monkeypatch.setattr("reliamq.consuming.circuit_breaker.MAX_TRACKED_MESSAGES", 2)
    consumer = Consumer()
    consumer.deliver(["first", "second", "third"])
    return consumer


def test_a_poison_message_beyond_the_limit_does_not_take_every_trial_call(consumer: Consumer) -> None:
    for _ in range(3):
        consumer.deliver(["third", HEALTHY])
        consumer.wait_out_pause()

    assert consumer.handled == {HEALTHY}


def test_a_message_that_waits_for_its_trial_call_is_not_forgotten(consumer: Consumer) -> None:
    for number in range(10):
        consumer.wait_out_pause()
        consumer.deliver([f"new {number}", "first", "second"])

    consumer.wait_out_pause()
    consumer.deliver([HEALTHY, "first", "second"])

    assert consumer.counted == {"first", "second"}
