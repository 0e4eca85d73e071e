"""What happened in each phase of the scenario, and which requirements it violated."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from tests.system.scale import checker
from tests.system.scale.deployment import format_counts
from tests.system.scale.traffic import Request


@dataclass
class Phase:
    """One phase.

    Attributes:
        requests: The requests that finished during it.
        effects: The effects of those requests, whenever they were committed.
        balanced_workers: The workers that must have shared those effects evenly, if any.
        peak: The connections by process, when their total was highest.
        opened: The number of connections that the database accepted.
        refused: The number that it refused because of its limit.
    """

    name: str
    seconds: float = 0
    requests: list[Request] = field(default_factory=list)
    effects: list[checker.Effect] = field(default_factory=list)
    balanced_workers: list[str] = field(default_factory=list)
    peak: Counter[str] = field(default_factory=Counter)
    opened: int = 0
    refused: int = 0

    @property
    def failures(self) -> list[str]:
        return [request.failure for request in self.requests if request.failure]

    @property
    def latencies(self) -> list[float]:
        """The milliseconds from the commit of each event to that of its effect."""
        return [effect.milliseconds for effect in self.effects if effect.milliseconds is not None]

    @property
    def shares(self) -> dict[str, float]:
        return checker.shares(self.balanced_workers, self.effects)

    def __str__(self) -> str:
        slowest = max((request.milliseconds for request in self.requests), default=0)
        return (
            f"{self.name}: {self.seconds:.0f} s, {len(self.requests)} requests, {len(self.failures)} failed, "
            f"the slowest took {slowest:.0f} ms\n"
            f"    connections: {self.opened} opened, {self.refused} refused, at most {format_counts(self.peak)}"
        )


@dataclass(frozen=True)
class Report:
    """A finished scenario.

    Attributes:
        wrong_effects: The numbers of the events, by the kind of violation.
        description: The deployment's description of its logs.
    """

    phases: list[Phase]
    wrong_effects: dict[str, list[int]]
    description: str

    def violations(self) -> Iterator[str]:
        for kind, numbers in self.wrong_effects.items():
            yield f"{len(numbers)} events were {kind}, such as {numbers[:10]}"
        for phase in self.phases:
            if phase.failures:
                yield f"{phase.name}: {len(phase.failures)} requests failed, such as {phase.failures[:5]}"
            for imbalance in checker.imbalances(phase.shares):
                yield f"{phase.name}: {imbalance}"

    def __str__(self) -> str:
        work = [
            f"{phase.name}: the longest wait was {max(phase.latencies):.0f} ms; "
            f"effects: {format_counts(Counter(effect.worker for effect in phase.effects))}"
            for phase in self.phases
            if phase.latencies
        ]
        return "\n".join([*self.violations(), *work, self.description])
