"""The figures of the scenario that `make test-full PARTS=scale` tests. A violated requirement fails the run."""

from __future__ import annotations

from dataclasses import replace

from tests.support.run import supervised_run
from tests.system.scale.scenario import REAL, RESTART, SMALL, run_scenario

from benchmarks.figures import Figures
from benchmarks.scale.versions import RELEASED, VERSIONS, released_version

REQUESTS = "requests"
FAILED_REQUESTS = "failed requests"
RESPONSE_TIMES = "response times, ms"
LATENCIES = "latencies, ms"
PEAK_CONNECTIONS = "peak connections"
SHARES = "effects of a worker ÷ the mean"
WRONG_EFFECTS = "wrong effects"
RELEASED_LATENCIES = f"{LATENCIES}: {RESTART}, {RELEASED}"
RESTARTS = {"redis": 3}
"""On Redis, the p99 of a single restart varies more from run to run than between the versions."""


def measure(broker: str, quick: bool) -> Figures:
    size = SMALL if quick else replace(REAL, restarts=RESTARTS.get(broker, 1))
    with supervised_run():
        report = run_scenario(broker, size)
        released = run_scenario(broker, size, version=VERSIONS[RELEASED])

    figures = Figures(violations=report.violations(), versions=released_version())
    figures.samples[RELEASED_LATENCIES] = [phase.latencies for phase in released.phases if phase.name == RESTART]
    wrong = {number for numbers in report.wrong_effects.values() for number in numbers}
    for phase in report.phases:
        values = {
            REQUESTS: [len(phase.requests)],
            FAILED_REQUESTS: [len(phase.failures)],
            WRONG_EFFECTS: [sum(number in wrong for request in phase.requests for number in request.keys)],
            PEAK_CONNECTIONS: [phase.peak.total()],
            SHARES: list(phase.shares.values()),
        }
        samples = {
            RESPONSE_TIMES: [request.milliseconds for request in phase.requests],
            LATENCIES: phase.latencies,
        }
        figures |= {f"{metric}: {phase.name}": measured for metric, measured in values.items()}
        figures.samples |= {f"{metric}: {phase.name}": [measured] for metric, measured in samples.items()}
    return figures
