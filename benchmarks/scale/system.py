"""The figures of the scenario that `make test-full PARTS=scale` tests. A violated requirement fails the run."""

from __future__ import annotations

from tests.support.run import supervised_run
from tests.system.scale.scenario import REAL, SMALL, run_scenario

from benchmarks.figures import Figures

REQUESTS = "requests"
FAILED_REQUESTS = "failed requests"
RESPONSE_TIMES = "response times, ms"
LATENCIES = "latencies, ms"
PEAK_CONNECTIONS = "peak connections"
SHARES = "effects of a worker ÷ the mean"
WRONG_EFFECTS = "wrong effects"


def measure(broker: str, quick: bool) -> Figures:
    with supervised_run():
        report = run_scenario(broker, SMALL if quick else REAL)
    print(report, flush=True)

    figures = Figures(violations=report.violations())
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
            LATENCIES: [effect.milliseconds for effect in phase.effects if effect.milliseconds is not None],
        }
        figures |= {f"{metric}: {phase.name}": measured for metric, measured in values.items()}
        figures.samples |= {f"{metric}: {phase.name}": [measured] for metric, measured in samples.items()}
    return figures
