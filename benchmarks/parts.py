"""The parts of `make bench`, in the order in which they run.

`python -m benchmarks.parts PART FILE RUN [--quick]` measures one part in this process, and saves its result.
"""

from __future__ import annotations

import logging
import pkgutil
import sys
from dataclasses import dataclass
from pathlib import Path

from benchmarks.results import Result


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


def _job_on(broker: str) -> Part:
    return Part("benchmarks.job.comparison:measure_broker", 150, broker, (broker,))


# The most important parts come first, in case the run reaches its deadline. On each cluster, the raw throughput comes
# before the main job, whose light load would not warm up the servers.
PARTS = {
    "job": Part("benchmarks.job.comparison:measure_peers", 480),
    "redis": Part("benchmarks.redis:measure", 150, "redis"),
    "job-redis": _job_on("redis"),
    "idle": Part("benchmarks.idle:measure", 90, "redis"),
    "kafka": Part("benchmarks.kafka:measure", 270, "kafka"),
    "job-kafka": _job_on("kafka"),
    "rabbitmq": Part("benchmarks.rabbitmq:measure", 210, "rabbitmq"),
    "job-rabbitmq": _job_on("rabbitmq"),
    "job-workers": Part("benchmarks.job.comparison:measure_workers", 180),
    "postgresql": Part("benchmarks.postgresql:measure", 60),
    "embedded": Part("benchmarks.embedded:measure", 60),
    "nats": Part("benchmarks.nats:measure", 120, "nats"),
    "job-nats": _job_on("nats"),
    "switches": Part("benchmarks.switches:measure", 90, "redis"),
    "tasks": Part("benchmarks.tasks:measure", 90, "redis"),
}


def main(name: str, file: str, run: str, *flags: str) -> None:
    logging.disable()
    part = PARTS[name]
    figures = pkgutil.resolve_name(part.function)(*part.arguments, quick="--quick" in flags)

    result = Result.of(run, figures)
    result.save(Path(file))
    result.figures.show()


if __name__ == "__main__":
    main(*sys.argv[1:])
