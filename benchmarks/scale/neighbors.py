"""The main job's throughput, alone and in a service that also has many idle topics."""

from __future__ import annotations

from dataclasses import replace

from tests.system.upgrade.released import LATEST_RELEASE

from benchmarks.figures import OURS, Figures
from benchmarks.job.comparison import QUICK, Schedule, compare
from benchmarks.job.contestants import BESIDE_IDLE_TOPICS, SESSION
from benchmarks.scale.versions import RELEASED, released_version

ALONE = replace(SESSION, phases=("full",))
PAIRS = {
    OURS: (ALONE, BESIDE_IDLE_TOPICS),
    RELEASED: (ALONE.at(LATEST_RELEASE), BESIDE_IDLE_TOPICS.at(LATEST_RELEASE)),
}


def measure(quick: bool) -> Figures:
    figures = compare([contestant for pair in PAIRS.values() for contestant in pair], QUICK if quick else Schedule())
    figures.versions |= released_version()
    return figures
