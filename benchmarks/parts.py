"""The parts of `make bench`, in the order in which they run.

`python -m benchmarks.parts PART FILE RUN [--quick]` measures one part in this process, and saves its result. `RUN` is
the JSON form of a `Run`.
"""

from __future__ import annotations

import json
import logging
import pkgutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests import ROOT
from tests.support.servers.__main__ import KINDS

from benchmarks.job.contestants import PAIRS
from benchmarks.results import Result, Run


@dataclass(frozen=True)
class Part:
    """One measurement, which runs in its own process.

    Attributes:
        function: `MODULE:NAME` of the function that returns the figures. It takes `arguments` and `quick`.
        timeout: The seconds after which the part has failed, including the start of its cluster.
        cluster: The name of the cluster in `tests.support.servers` that it needs.
        arguments: The positional arguments of the function.
    """

    function: str
    timeout: float
    cluster: str | None = None
    arguments: tuple[str, ...] = ()


BROKERS = {"kafka": "Kafka", "rabbitmq": "RabbitMQ", "redis": "Redis", "nats": "NATS"}
"""The brokers other than PostgreSQL, with their names on the page."""

_COMPARISON = {
    f"comparison-{broker}": Part("benchmarks.job.comparison:measure_broker", 2400, broker, (broker,))
    for broker in PAIRS
}
_ORDINARY = {
    f"ordinary-{broker}": Part("benchmarks.ordinary.measurements:measure", 2400, arguments=(broker,))
    for broker in ("redis", "kafka", "rabbitmq")
}
_SYSTEM = {
    f"system-{broker}": Part("benchmarks.scale.system:measure", 6000, arguments=(broker,))
    for broker in ("redis", "kafka", "rabbitmq")
}
_DEPLOY = {
    f"deploy-{broker}": Part("benchmarks.deploy.measurements:measure", 2400, arguments=(broker,))
    for broker in ("redis", "kafka", "rabbitmq")
}
_HOT_KEY = {
    f"hot-key-{broker}": Part("benchmarks.scale.hot_key:measure", 1200, arguments=(broker,))
    for broker in ("redis", "kafka", "rabbitmq", "nats")
}
_SCALE = {
    "fairness": Part("benchmarks.scale.fairness:measure", 600),
    **_HOT_KEY,
    **_SYSTEM,
}

PARTS = {
    **_COMPARISON,
    **_ORDINARY,
    "job": Part("benchmarks.job.comparison:measure_postgresql", 2400),
    "production": Part("benchmarks.production:measure", 480),
    "switches": Part("benchmarks.switches:measure", 240, "redis"),
    **_DEPLOY,
    **_SCALE,
    "steady": Part("benchmarks.steady.load:measure", 6000),
}
"""Each has its own basis of comparison, so it can be measured and published separately."""

GROUPS = {
    "all": [*_COMPARISON, *_ORDINARY, "job", "production", "switches", *_DEPLOY, *_SCALE],
    "comparison": list(_COMPARISON),
    "ordinary": list(_ORDINARY),
    "deploy": list(_DEPLOY),
    "scale": list(_SCALE),
    "hot-key": list(_HOT_KEY),
    "system": list(_SYSTEM),
    **{name: [name] for name in PARTS},
}
"""The parts that each name on the command line selects."""


@contextmanager
def stopping_afterwards(cluster: str | None) -> Iterator[None]:
    """Stop a cluster that the block starts, because even an idle cluster takes CPU time from later measurements."""
    with ExitStack() as stack:
        if cluster is not None and not KINDS[cluster].runs():
            stack.callback(KINDS[cluster].stop_shared)
        yield


def main(name: str, file: str, run: str, *flags: str) -> None:
    logging.disable()
    part = PARTS[name]
    figures = pkgutil.resolve_name(part.function)(*part.arguments, quick="--quick" in flags)
    Result.of(Run(**json.loads(run)).compared_with(ROOT), figures).save(Path(file))


if __name__ == "__main__":
    main(*sys.argv[1:])
