"""The ratios that a maintainer compares between runs. They are printed at the end of a run."""

from __future__ import annotations

from benchmarks.figures import estimate
from benchmarks.job import contestants
from benchmarks.job.workload import MEDIAN_LATENCY, THROUGHPUT, TOTAL_CPU
from benchmarks.results import Results

METRICS = (THROUGHPUT, MEDIAN_LATENCY, TOTAL_CPU)
PAIRS = {
    **{f"comparison-{broker}": pairs for broker, pairs in contestants.PAIRS.items()},
    "job": (
        *(
            (ours, group.peer)
            for group in contestants.GROUPS
            for ours in group.contestants
            if group.peer not in (None, ours)
        ),
        (contestants.SESSION, contestants.RELEASED_SESSION),
        (contestants.ASYNCPG, contestants.RELEASED_ASYNCPG),
    ),
    "production": ((contestants.PRODUCTION, contestants.SESSION),),
}


def render(results: Results) -> str:
    """Return a line for each ratio that was measured, with its confidence interval."""
    return "\n".join(
        f"{estimate(ratios):20} {part:20} {metric}: {first.name} ÷ {second.name}"
        for part, result in results.only(PAIRS).items()
        for metric in METRICS
        for first, second in PAIRS[part]
        if (ratios := result.figures.ratios(first.label(metric), second.label(metric)))
    )
