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
"""The brokers other than PostgreSQL, with their names on the page. Each has a part."""


def _job_on(broker: str) -> Part:
    return Part("benchmarks.job.comparison:measure_broker", 600, broker, (broker,))


PARTS = {
    "job": Part("benchmarks.job.comparison:measure_peers", 2400),
    "production": Part("benchmarks.production:measure", 480),
    "kafka": _job_on("kafka"),
    "rabbitmq": _job_on("rabbitmq"),
    "nats": _job_on("nats"),
    "redis": _job_on("redis"),
    "switches": Part("benchmarks.switches:measure", 240, "redis"),
}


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

    Result.of(Run(**json.loads(run)), figures).save(Path(file))


if __name__ == "__main__":
    main(*sys.argv[1:])
