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

from tests.support.servers.__main__ import KINDS

from benchmarks.results import Result, Run, installed_versions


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
"""The brokers other than PostgreSQL, with their names on the page. Each has a part."""


def _job_on(broker: str) -> Part:
    return Part("benchmarks.job.comparison:measure_broker", 600, broker, (broker,))


MAIN_PARTS = {
    "job": Part("benchmarks.job.comparison:measure_peers", 2400),
    "production": Part("benchmarks.production:measure", 480),
    "kafka": _job_on("kafka"),
    "rabbitmq": _job_on("rabbitmq"),
    "nats": _job_on("nats"),
    "redis": _job_on("redis"),
    "switches": Part("benchmarks.switches:measure", 240, "redis"),
}
"""Their figures are compared with each other, so they are published only from one run."""

_IDLE = {
    f"idle-{broker}": Part("benchmarks.scale.idle:measure", 900, arguments=(broker,))
    for broker in ("redis", "kafka", "rabbitmq", "postgresql")
}
_SYSTEM = {
    f"system-{broker}": Part("benchmarks.scale.system:measure", 3000, arguments=(broker,))
    for broker in ("redis", "kafka", "rabbitmq")
}
SCALE_PARTS = {
    **_IDLE,
    "fairness": Part("benchmarks.scale.fairness:measure", 600),
    "neighbors": Part("benchmarks.scale.neighbors:measure", 900),
    **_SYSTEM,
}
"""Each has its own servers and its own basis of comparison, so it can be measured and published separately."""

PARTS = MAIN_PARTS | SCALE_PARTS
GROUPS = {"scale": list(SCALE_PARTS), "idle": list(_IDLE), "system": list(_SYSTEM)} | {name: [name] for name in PARTS}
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
    if name in MAIN_PARTS:
        figures.versions |= installed_versions()

    Result.of(Run(**json.loads(run)), figures).save(Path(file))


if __name__ == "__main__":
    main(*sys.argv[1:])
