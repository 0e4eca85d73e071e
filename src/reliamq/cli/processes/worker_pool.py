"""The processes of `reliamq run`, and what happens when one of them exits.

The relay of `reliamq run --relay` has its own process, so that a handler that blocks or crashes cannot stop it. So
has the dashboard of `--ui`: its jobs open and close the application, and its scans take time and memory.

Workers share no memory or connections with the supervisor. If it serves health or metrics, each worker reports to it
through a pipe.
"""

from __future__ import annotations

import logging
import os
import socket
import subprocess
import sys
import time
from contextlib import nullcontext
from typing import NoReturn

import typer

from reliamq.app import Reliamq
from reliamq.cli.arguments import LogFormat, LogLevel
from reliamq.cli.output.terminal import EXIT_ERROR
from reliamq.cli.processes.monitoring import monitor_in_thread, parse_address, start_monitoring
from reliamq.cli.processes.reports import ReportCollector
from reliamq.cli.processes.supervisor import SupervisedChild, Supervisor, describe_exit, worker_program
from reliamq.cli.processes.ui_port import DASHBOARD_STOP_SECONDS, check_dashboard, listen
from reliamq.cli.runner import EXIT_TEMPFAIL
from reliamq.runtime.backoff import STABLE_SECONDS
from reliamq.spi import WORKER_NUMBER
from reliamq.telemetry import names
from reliamq.telemetry.registry import metrics_registry

__all__ = ["WorkerPool", "supervise", "worker_command"]

logger = logging.getLogger("reliamq.run")

DASHBOARD = "dashboard"
UNREACHABLE = "could not reach the broker, the database or the schema registry"


def worker_command(
    target: str, level: LogLevel | None, log_format: LogFormat | None, *, collect_metrics: bool
) -> list[str]:
    """Return the command line that starts one worker process for `target`, which is `MODULE:APP`."""
    command = [sys.executable, *worker_program.get(), target]
    if level:
        command.append(f"--log-level={level}")
    if log_format:
        command.append(f"--log-format={log_format}")
    if collect_metrics:
        command.append("--counts")
    return command


def supervise(
    app: Reliamq,
    command: list[str],
    workers: int,
    *,
    relay: bool,
    ui: str | None,
    metrics: str | None,
    health: str | None,
    health_file: str | None,
) -> NoReturn:
    """Open all ports, run a `WorkerPool`, and exit with its code. The options are those of `reliamq run`."""
    collector = ReportCollector(app.health)
    is_monitored = start_monitoring(collector.health, metrics, health, health_file)

    listener = None
    if ui is not None:
        host, port = parse_address("--ui", ui)
        check_dashboard(app.settings.ui, host)
        listener = listen(host, [port], "address for --ui")

    with listener or nullcontext(), monitor_in_thread(app) if is_monitored else nullcontext():
        pool = WorkerPool(command, workers, collector if is_monitored else None, relay=relay, listener=listener)
        raise typer.Exit(pool.run())


class WorkerPool(Supervisor):
    """Keeps worker processes running until a signal or an invalid configuration stops them.

    Args:
        command: Starts one worker.
        workers: The number of workers.
        collector: Receives the workers' reports. Without it, they send none.
        relay: Whether to run a relay, which is supervised like a worker.
        listener: The socket on which to serve the dashboard. Its failures never affect the other processes.
    """

    def __init__(
        self,
        command: list[str],
        workers: int,
        collector: ReportCollector | None = None,
        *,
        relay: bool = False,
        listener: socket.socket | None = None,
    ) -> None:
        self._names = {SupervisedChild(command): f"worker {number + 1}" for number in range(workers)}
        if relay:
            self._names[SupervisedChild([*command, "--relay"])] = "relay"
        if listener is not None:
            self._names[SupervisedChild(command)] = DASHBOARD

        super().__init__(list(self._names))
        self._listener = listener
        self._collector = collector
        self._has_run_stably = False
        metrics_registry.increment(names.RESTARTS, number=0)

    def _start(self, child: SupervisedChild) -> None:
        environment = {**os.environ, WORKER_NUMBER: str(self._children.index(child))}
        if self._listener is not None and self._names[child] == DASHBOARD:
            pid = child.spawn(environment, {"listener": self._listener.fileno()})
        else:
            with nullcontext() if self._collector is None else self._collector.pipe_for(self._names[child]) as pipe:
                pid = child.spawn(environment, {} if pipe is None else {"reports": pipe})
        logger.info("%s %d started", self._role(child), pid)

    def _wait(self) -> None:
        if self._listener is not None and self._stop_level:
            self._listener.close()  # so that a proxy fails over, instead of waiting for the last handler

            dashboard = self._children[-1]
            if dashboard.stopping_since and time.monotonic() - dashboard.stopping_since > DASHBOARD_STOP_SECONDS:
                dashboard.kill()
        super()._wait()

    def _report_failed_start(self, child: SupervisedChild, error: OSError, delay: float) -> None:
        logger.error("a %s cannot be started: %s; retrying in %.1f s", self._role(child), error, delay)

    def _on_exit(self, child: SupervisedChild, process: subprocess.Popen[bytes]) -> None:
        if self._names[child] == DASHBOARD:
            if not self._stop_level:
                self._restart_later(child, process)
            return

        if self._collector is not None:
            self._collector.mark_exited(self._names[child])

        code = process.returncode
        self._has_run_stably |= child.uptime > STABLE_SECONDS and code not in (EXIT_TEMPFAIL, EXIT_ERROR)

        # An invalid configuration stops all workers, unless one has run stably before. In that case the configuration
        # was changed after the start, and the other workers keep running
        if code == EXIT_ERROR and not self._has_run_stably:
            self._abort()
        elif not self._stop_level:
            metrics_registry.increment(names.RESTARTS)
            self._restart_later(child, process)

    def _restart_later(self, child: SupervisedChild, process: subprocess.Popen[bytes]) -> None:
        cause = UNREACHABLE if process.returncode == EXIT_TEMPFAIL else describe_exit(process.returncode)
        delay = child.back_off(child.uptime)
        logger.error("%s %d %s; restarting in %.1f s", self._role(child), process.pid, cause, delay)

    def _role(self, child: SupervisedChild) -> str:
        return self._names[child].partition(" ")[0]
