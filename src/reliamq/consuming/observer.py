"""Records the work of one member of a group for metrics, traces and health checks."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from contextvars import ContextVar
from time import monotonic, time
from typing import TYPE_CHECKING

from reliamq.consuming.retry import DeadLettered, Disposition
from reliamq.consuming.time_limit import TimeLimit
from reliamq.spi import Ack, Delivery, Message, Retry
from reliamq.telemetry import names
from reliamq.telemetry.health import Pulse
from reliamq.telemetry.otel import find_spans
from reliamq.telemetry.registry import Labels, tally

if TYPE_CHECKING:
    from reliamq.telemetry.spans import Traced

__all__ = ["Observer"]

DONE, SKIPPED, PASSED, RETRIED, POSTPONED, DEAD, RELEASED = OUTCOMES = (
    "done",
    "skipped",
    "passed",
    "retried",
    "postponed",
    "dead",
    "released",
)

_error_type: ContextVar[str | None] = ContextVar("reliamq_error_type", default=None)
"""The class of the error that ended the running attempt. Each attempt has its own context."""


class _Attempts:
    """Collects the attempts at messages of one type until they are added to the tally.

    seconds: how long each attempt took, by the class of its error; None for attempts without an error.
    delays: the age of each message when its attempt took effect.
    outcomes: the number of attempts with each outcome, except the attempts that `delays` already counts.
    """

    __slots__ = ("delays", "outcomes", "seconds")

    def __init__(self) -> None:
        self.seconds = defaultdict[str | None, list[float]](list)
        self.delays = list[float]()
        self.outcomes = Counter[str]()


class Observer:
    """Observes one member of a group.

    system: the name of the backend.  types: the message types that the topic knows.
    continues: whether an attempt continues the trace of its message, instead of linking to it.
    counts: whether anybody reads metrics.  If not, the caller skips `count`.
    traces: whether anybody reads spans.  If not, the caller skips `enter_trace`.
    """

    def __init__(
        self, system: str, topic: str, group: str, types: Iterable[str], pulse: Pulse, *, continues: bool
    ) -> None:
        self._system, self._continues, self.pulse = system, continues, pulse
        self._labels: Labels = ((names.TOPIC, topic), (names.GROUP, group))
        self._attempts = {name: _Attempts() for name in (*types, names.OTHER)}
        self._spans, self._progress_at = find_spans(), 0.0
        self.counts, self.traces = tally.wanted, self._spans is not None
        if self.counts:
            tally.count(names.LEASES_LOST, self._labels, 0)
            for name in self._attempts:
                self._count(name, _Attempts())

    @property
    def progress_at(self) -> float:
        """When the broker last accepted the acknowledgement of a handled message, as Unix time; 0 if it never has."""
        return self._progress_at

    # --- attempts --------------------------------------------------------------------------------------------------

    def count(self, message: Message, limit: TimeLimit, conclusion: Disposition, began: float) -> None:
        """Count an attempt.  Call this only if `counts` is true.  began: the attempt's start in monotonic seconds."""
        attempts = self._attempts.get(message.type) or self._attempts[names.OTHER]
        attempts.seconds[_error_type.get()].append(monotonic() - began)
        # Another program may have written a time without a time zone, from which no age can be computed
        if limit.handler_ran and type(conclusion) is Ack and message.time.tzinfo:
            attempts.delays.append(time() - message.time.timestamp())
        else:
            attempts.outcomes[_outcome(conclusion, limit)] += 1

    def enter_trace(self, delivery: Delivery) -> Traced | None:
        """Begin the span of an attempt, and return what `leave_trace` needs; None without an SDK."""
        return None if self._spans is None else self._spans.enter_attempt(delivery, self._system, self._continues)

    def leave_trace(self, traced: Traced, limit: TimeLimit, conclusion: Disposition) -> None:
        """End the span of an attempt."""
        if (spans := self._spans) is not None:
            span, token = traced
            spans.leave(token)
            if span is not None:
                spans.end(span, _outcome(conclusion, limit))

    def failed(self, message: Message, error: Exception) -> None:
        """Note the error that ended the running attempt."""
        kind = type(error).__qualname__
        _error_type.set(kind)
        if self._spans is not None:
            self._spans.note_error(kind)
        if tally.wanted:
            name = message.type if message.type in self._attempts else names.OTHER
            tally.count(names.FAILURES, (*self._labels, (names.TYPE, name), (names.ERROR, kind)))

    def paused(self, seconds: float) -> None:
        """Note that the group was paused for so long, or that one of its handlers paused because of an outage."""
        tally.count(names.PAUSED, self._labels, seconds)

    def lost_leases(self, number: int) -> None:
        """Note that this many acknowledgements came after their lease had expired."""
        tally.count(names.LEASES_LOST, self._labels, number)

    def made_progress(self) -> None:
        """Note that the broker has accepted the acknowledgement of a message that was not given up."""
        self._progress_at = time()
        self.pulse.made_progress()

    # --- numbers ---------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Add what was observed since the last call to the numbers of the process."""
        if self._progress_at and tally.wanted:
            tally.raise_to(names.GROUP_PROGRESS, self._labels, self._progress_at)
        for name, attempts in self._attempts.items():
            if attempts.seconds:
                self._count(name, attempts)
                self._attempts[name] = _Attempts()

    def _count(self, name: str, attempts: _Attempts) -> None:
        """Add attempts at messages of the type `name` to the numbers of the process."""
        labels = (*self._labels, (names.TYPE, name))
        by_convention = ((names.SYSTEM, self._system), (names.OPERATION, "process"), *labels)
        attempts.outcomes[DONE] += len(attempts.delays)
        for outcome in OUTCOMES:
            tally.count(names.DELIVERIES, (*labels, (names.OUTCOME, outcome)), attempts.outcomes[outcome])
        tally.count(names.CONSUMED, by_convention, sum(map(len, attempts.seconds.values())))

        for error, seconds in attempts.seconds.items():
            with_error = by_convention if error is None else (*by_convention, (names.ERROR, error))
            tally.observe(names.PROCESS_TIME, with_error, seconds)

        if attempts.seconds:
            tally.observe(names.EFFECT_DELAY, self._labels, attempts.delays)


def _outcome(conclusion: Disposition, limit: TimeLimit) -> str:
    """Return the word that describes the outcome of an attempt."""
    if isinstance(conclusion, Ack):
        return DONE if limit.handler_ran else PASSED if limit.passed_over else SKIPPED
    if isinstance(conclusion, Retry):
        return RETRIED if conclusion.counts else POSTPONED
    return DEAD if isinstance(conclusion, DeadLettered) else RELEASED
