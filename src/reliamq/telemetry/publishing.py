"""Metrics for published batches, and tracing for the relay's publisher."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import zip_longest
from operator import attrgetter
from typing import TYPE_CHECKING

from reliamq.spi import Confirmation, InDoubt, Message, Outcome, Publisher, Rejection
from reliamq.telemetry import names
from reliamq.telemetry.otel import find_spans
from reliamq.telemetry.registry import Labels, metrics_registry

if TYPE_CHECKING:
    from reliamq.telemetry.spans import Spans

__all__ = ["SendMetrics", "traced"]

OUTCOMES: dict[type, str] = {Confirmation: "confirmed", Rejection: "rejected", InDoubt: "in_doubt"}
ERRORS: dict[type, str] = {Rejection: "Rejected", InDoubt: "Unconfirmed"}
_TOPIC = attrgetter("topic")


def traced(publisher: Publisher, system: str, *, continues: bool) -> Publisher:
    """Wrap a relay's publisher to create a span per traced message. Without an SDK, return it unchanged."""
    spans = find_spans()
    return publisher if spans is None else _TracingPublisher(publisher, spans, system, continues)


class SendMetrics:
    """Records the outcomes and durations of one publisher's batches."""

    def __init__(self) -> None:
        self._topics: set[str] = set()

    def record(self, system: str, batch: Sequence[Message], outcomes: Sequence[Outcome], seconds: float) -> None:
        """Count a batch that was sent through the backend named `system`."""
        counts = Counter(zip(map(_TOPIC, batch), map(type, outcomes), strict=False))
        for topic in {topic for topic, _ in counts}:
            self._count(system, topic, {kind: counts[topic, kind] for kind in OUTCOMES}, seconds)

    def _count(self, system: str, topic: str, counts: dict[type, int], seconds: float) -> None:
        labels: Labels = ((names.SYSTEM, system), (names.OPERATION, "send"), (names.TOPIC, topic))
        failure = next((ERRORS[kind] for kind in (InDoubt, Rejection) if counts[kind]), None)
        metrics_registry.observe(
            names.SEND_TIME, labels if failure is None else (*labels, (names.ERROR, failure)), [seconds]
        )

        for kind, number in counts.items():
            if number or topic not in self._topics:  # a topic's first batch creates the series of all outcomes
                error = ((names.ERROR, ERRORS[kind]),) if kind in ERRORS else ()
                metrics_registry.increment(names.SENT, (*labels, (names.OUTCOME, OUTCOMES[kind]), *error), number)
        self._topics.add(topic)


class _TracingPublisher:
    """Wraps a relay's publisher, and creates a span for each message in a sampled trace."""

    def __init__(self, publisher: Publisher, spans: Spans, system: str, continues: bool) -> None:
        self._publisher = publisher
        self._spans = spans
        self._system = system
        self._continues = continues
        self.route = publisher.route
        self.gathering_rounds = publisher.gathering_rounds

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        started = [self._spans.relay(message, self._system, continues=self._continues) for message in batch]
        outcomes: Sequence[Outcome] = ()
        try:
            outcomes = await self._publisher.send(batch, deadline=deadline, chained=chained)
            return outcomes
        finally:
            for span, outcome in zip_longest(started, outcomes):
                if span is not None:
                    kind = InDoubt if outcome is None else type(outcome)
                    self._spans.end(span, OUTCOMES[kind], ERRORS.get(kind))
