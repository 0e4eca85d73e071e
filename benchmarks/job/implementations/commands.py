"""The base of reliamq's implementations. The last release also imports it."""

from __future__ import annotations

import sys
from abc import abstractmethod
from importlib import import_module
from types import SimpleNamespace

import anyio
import typer

import reliamq.cli.main
from benchmarks.job.implementations.shared import Job
from benchmarks.job.workload import RELAY, WORKER
from reliamq import Reliamq
from reliamq.cli import worker_process
from reliamq.cli.commands import command

# These are imported once, instead of in each turn.
command("relay")
for module in ("reliamq_kafka.backend", "reliamq_rabbitmq.backend", "reliamq_redis.backend"):
    import_module(module)

served = SimpleNamespace()
"""Has the application of this process, because the commands load it by name."""


def _ready_query() -> str:
    """Return the query for a listening relay, because a producer that finds none stops notifying for a while."""
    try:
        from reliamq.outbox.wakeup.channel import HAS_LISTENER
    except ModuleNotFoundError:  # an older version, whose relay only polls
        return Job.ready_query
    return f"SELECT {HAS_LISTENER}"


class CommandsJob(Job):
    """Runs `reliamq relay`, and the worker process that `reliamq run` starts."""

    roles = (RELAY, WORKER)
    ready_query = _ready_query()

    @property
    @abstractmethod
    def app(self) -> Reliamq:
        """The application, with its topic and its handler. Each process creates it on first use."""

    def main(self, role: str) -> None:
        served.app = self.app
        arguments = [f"{__name__}:served.app", "--log-level", "error"]
        if role == RELAY:
            sys.argv[1:] = ["relay", *arguments]
            reliamq.cli.main.main()
        else:
            sys.argv[1:] = arguments
            typer.run(worker_process.main)

    async def serve(self, role: str, stop: anyio.Event) -> None:
        await (self.app.run_relay(stop) if role == RELAY else self.app.run_worker(stop))
