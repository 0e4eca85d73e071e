"""What a part of the benchmarks has found: for each label in words, one value for each round."""

from __future__ import annotations

import asyncio
import math
import statistics
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager

from benchmarks.measuring import Reading

OURS = "reliamq"
MIN_ROUNDS = 5
"""No figure is published from fewer rounds."""
CPU = ", µs of CPU"
PEER_TIMEOUT_SECONDS = 40.0
"""A peer that takes longer for one turn counts as stuck."""
T_QUANTILES = (12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26, 2.23, 2.20, 2.18, 2.16, 2.14, 2.13, 2.12, 2.11)
"""Student's t for a two-sided 95 % interval, from one degree of freedom. Beyond the table, the last value applies."""
UNRESOLVED = "≈"


class Figures(dict[str, list[float]]):
    """The values by their labels.  A contestant's rate has the label ``WORK: CONTESTANT``.

    absent: why a contestant has no figures, by its name.  versions: those of the servers, by their names.
    samples: the single measurements of each round, by label, for percentiles.
    violations: the requirements that reliamq did not meet, although it has figures.
    """

    def __init__(
        self,
        values: Mapping[str, list[float]] | None = None,
        absent: Mapping[str, str] | None = None,
        versions: Mapping[str, str] | None = None,
        samples: Mapping[str, list[list[float]]] | None = None,
        violations: Iterable[str] = (),
    ) -> None:
        super().__init__(values or {})
        self.absent, self.versions = dict(absent or {}), dict(versions or {})
        self.samples = dict(samples or {})
        self.violations = list(violations)

    def add(self, label: str, value: float) -> None:
        self.setdefault(label, []).append(value)

    def note(self, work: str, contestant: str, reading: Reading) -> None:
        """Keep what a contestant reached in this round."""
        self.add(f"{work}: {contestant}", reading.rate)
        self.add(f"{work}: {contestant}{CPU}", reading.cpu)

    @asynccontextmanager
    async def of_peer(self, peer: str) -> AsyncIterator[None]:
        """If the ``with`` block fails or is stuck, keep the cause in the place of the peer's figures, and go on."""
        try:
            async with asyncio.timeout(PEER_TIMEOUT_SECONDS):
                yield
        except Exception as error:
            self.absent[peer] = cause_of(error)

    async def take(self, work: str, contestant: str, turn: Callable[[], Awaitable[Reading]]) -> None:
        """Give a contestant its turn, unless it is a peer that has failed."""
        if contestant.startswith((OURS, "bare")):
            self.note(work, contestant, await turn())
        elif contestant not in self.absent:
            async with self.of_peer(contestant):
                self.note(work, contestant, await turn())

    def ratios(self, label: str, other: str) -> list[float]:
        """Return one value divided by the other for each round; nothing if either was not measured in every round."""
        ours, theirs = self.get(label, []), self.get(other, [])
        return [one / another for one, another in zip(ours, theirs, strict=True)] if len(ours) == len(theirs) else []

    def percentile(self, label: str, percent: int) -> float | None:
        """Return a percentile of the samples of all rounds, by the nearest rank, or None if there are none."""
        samples = sorted(sample for in_round in self.samples.get(label, ()) for sample in in_round)
        return samples[math.ceil(len(samples) * percent / 100) - 1] if samples else None

    def beside(self, work: str, contestant: str) -> list[float]:
        """Return reliamq's rate as a multiple of a contestant's, for each round."""
        return self.ratios(f"{work}: {OURS}", f"{work}: {contestant}")

    def show(self) -> None:
        """Print a line for each label; for a contestant also its CPU, and reliamq's rate as a multiple of its rate."""
        for label in sorted((one for one in self if not one.endswith(CPU)), key=lambda one: one.partition(":")[0]):
            print(self._rate(label) if label + CPU in self else f"{label:76} {spread(self[label])}")
        for peer, cause in self.absent.items():
            print(f"{peer} did not run: {cause}")

    def _rate(self, label: str) -> str:
        work, _, contestant = label.partition(": ")
        line = f"{label:42} {statistics.median(self[label]):>9,.0f}/s {statistics.median(self[label + CPU]):>7,.1f} µs"
        ratios = self.beside(work, contestant) if contestant != OURS else []
        return f"{line}   reliamq is {spread(ratios)} of it" if ratios else line


def cause_of(error: BaseException, seconds: float = PEER_TIMEOUT_SECONDS) -> str:
    """Return one line that says why a peer did not run.  seconds: how long it was given."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if isinstance(error, ModuleNotFoundError):
        return "it is not installed"
    if isinstance(error, TimeoutError):
        return f"it did not finish within {seconds:g} s"
    return " ".join(f"{type(error).__name__}: {error}".split())[:200]


def rounded(value: float) -> str:
    """Return a number with three digits, or two if it is below one: no measurement here is more exact."""
    if not value:
        return "0"
    places = (1 if abs(value) < 1 else 2) - math.floor(math.log10(abs(value)))
    return f"{round(value, places):,.{max(0, places)}f}"


def estimate(ratios: Sequence[float]) -> str:
    """Return the geometric mean of the rounds' ratios and its 95 % confidence interval, marked if that includes 1."""
    if not ratios or min(ratios) <= 0:
        return "–"
    mean = statistics.geometric_mean(ratios)
    if len(ratios) == 1:
        return f"{UNRESOLVED}{mean:.2f}"

    standard_error = statistics.stdev(map(math.log, ratios)) / math.sqrt(len(ratios))
    factor = math.exp(T_QUANTILES[: len(ratios) - 1][-1] * standard_error)
    low = round(mean / factor, 2)
    high = round(mean * factor, 2)
    return f"{UNRESOLVED if low <= 1 <= high else ''}{mean:.2f} ({low:.2f}–{high:.2f})"


def spread(values: Sequence[float]) -> str:
    """Return the median, and in brackets the lowest and the highest value; a dash if there is none."""
    if not values:
        return "–"
    median = rounded(statistics.median(values))
    return f"{median} ({rounded(min(values))}–{rounded(max(values))})" if len(values) > 1 else median
