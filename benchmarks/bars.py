"""The bars that reliamq sets itself, each judged by the median of what was measured."""

from __future__ import annotations

import operator
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from benchmarks.figures import rounded
from benchmarks.results import Results

TITLES = {
    "embedded": "embedded",
    "kafka": "Kafka",
    "rabbitmq": "RabbitMQ",
    "redis": "Redis",
    "nats": "NATS",
    "postgresql": "PostgreSQL",
}
"""The brokers, by the names of their parts."""
WITH_FASTSTREAM = ("kafka", "rabbitmq", "redis", "nats")
EFFECTS = ("repeatable", "transaction", "lease")
MILLION = 1_000_000
IDLE = "idle, median from commit to the committed effect, ms"
PLAIN_SQL = "ratio of the pipeline to sqlite3, one commit an order"
WORDS = {operator.ge: "at least", operator.gt: "more than", operator.le: "at most", operator.lt: "under"}


@dataclass(frozen=True)
class Bar:
    """A limit for some values.  cases: for each case its values, one a round, and its limit."""

    what: str
    compare: Callable[[float, float], bool]
    cases: Mapping[str, tuple[Sequence[float], float]]

    @property
    def medians(self) -> dict[str, float]:
        """The median of each case that was measured."""
        return {case: statistics.median(values) for case, (values, _) in self.cases.items() if values}

    @property
    def limits(self) -> str:
        limits = [f"{limit:,.10g}" for _, limit in self.cases.values()]
        return f"{WORDS[self.compare]} {' · '.join(limits if len(set(limits)) > 1 else limits[:1])}"

    @property
    def measured(self) -> str:
        medians = {case: rounded(median) for case, median in self.medians.items()}
        return " · ".join(f"{case} {medians.get(case, '–')}".strip() for case in self.cases)

    @property
    def verdict(self) -> str:
        """A target is met only if all its cases were measured."""
        medians = self.medians
        short = [case for case, median in medians.items() if not self.compare(median, self.cases[case][1])]
        if short:
            return "**not met**" + (f": {', '.join(short)}" if len(short) < len(self.cases) else "")
        return "met" if len(medians) == len(self.cases) else "not measured in full" if medians else "not measured"


def bars(results: Results) -> list[Bar]:
    return [*_beside_others(results), *_of_the_core(results), *_of_whole_ways(results), *_of_backlogs(results)]


def _beside_others(results: Results) -> Iterator[Bar]:
    def cases(work: str, other: str, **limits: float) -> dict[str, tuple[list[float], float]]:
        return {TITLES[part]: (results[part].figures.beside(work, other), limit) for part, limit in limits.items()}

    def everywhere(work: str, limit: float) -> dict[str, tuple[list[float], float]]:
        return cases(work, "FastStream", **dict.fromkeys(WITH_FASTSTREAM, limit))

    yield Bar("publish vs. bare client", operator.ge, cases("publish", "bare", kafka=1, rabbitmq=1.2, redis=1.5))
    yield Bar("publish vs. FastStream", operator.ge, everywhere("publish", 1.5))
    yield Bar("consume vs. bare client", operator.ge, cases("consume", "bare", kafka=0.7, rabbitmq=1, redis=0.7))
    yield Bar("consume vs. FastStream's safe setting", operator.ge, everywhere("consume", 10))
    yield Bar("consume vs. FastStream's default", operator.gt, cases("consume", "FastStream, unsafe", kafka=1))


def _of_the_core(results: Results) -> Iterator[Bar]:
    core = results["core"].figures
    publish = {"": (core.get("publish: µs, times model_dump_json", []), 6)}
    consume = {kind: (core.get(f"consume, {kind}: µs, times model_validate_json", []), 8) for kind in EFFECTS}
    yield Bar("core time to publish vs. `model_dump_json`", operator.le, publish)
    yield Bar("core time to consume vs. `model_validate_json`", operator.le, consume)


def _of_whole_ways(results: Results) -> Iterator[Bar]:
    transactions, plain = results["transactions"].figures, results["pipeline"].figures.get(PLAIN_SQL, [])
    batches = {
        how: (transactions.get(f"batch=Batch(), {how}: times by hand", []), 5) for how in ("a call each", "a list")
    }
    yield Bar('`effects="transaction"` in batches vs. one commit per message by hand', operator.ge, batches)
    yield Bar("pipeline on SQLite vs. `sqlite3` with one commit per order", operator.ge, {"": (plain, 0.5)})
    latency, limits = results["latency"].figures, {"embedded": 10, "Redis": 10, "Kafka": 20, "RabbitMQ": 20}
    idle = {title: (latency.get(f"{title}: {IDLE}", []), limit) for title, limit in limits.items()}
    yield Bar("commit to effect when idle, ms", operator.lt, idle)


def _of_backlogs(results: Results) -> Iterator[Bar]:
    figures = results["million"].figures

    def cases(what: str, limit: float) -> dict[str, tuple[list[float], float]]:
        """A backlog that stayed below a million says nothing about one."""
        reached = [title for title in TITLES.values() if figures.get(f"{title}: backlog") == [MILLION]]
        ratios = {title: figures.ratios(f"{title}: {what}, large", f"{title}: {what}, small") for title in reached}
        return {title: (ratios.get(title, []), limit) for title in TITLES.values()}

    yield Bar("publish, backlog of a million vs. ten thousand", operator.ge, cases("publish", 0.8))
    yield Bar("consume, backlog of a million vs. ten thousand", operator.ge, cases("consume", 0.8))
    yield Bar("memory, backlog of a million vs. ten thousand", operator.le, cases("MiB", 1.2))
