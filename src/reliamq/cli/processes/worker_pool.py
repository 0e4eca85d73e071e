"""The processes of `reliamq run`, and what happens when one of them exits.

The relay of `reliamq run --relay` has its own process, so that a handler that blocks or crashes cannot stop it. So
has the dashboard of `--ui`: its jobs open and close the application, and its scans take time and memory.

Workers share no connections with the supervisor. If it serves health or metrics, each worker reports to it
through a pipe.
"""

from __future__ import annotations

import gc
import logging
import os
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, NoReturn

import typer

from reliamq.cli.arguments import LogFormat, LogLevel
from reliamq.cli.garbage_collection import begin_startup, end_startup
from reliamq.cli.output.terminal import EXIT_ERROR, EXIT_TEMPFAIL
from reliamq.cli.processes.forking import Forked, can_fork
from reliamq.cli.processes.gate import closed_gate
from reliamq.cli.processes.preloading import preload_libraries
from reliamq.cli.processes.reports import ReportCollector
from reliamq.cli.processes.supervisor import SupervisedChild, Supervisor, describe_exit, worker_program
from reliamq.cli.processes.ui_port import DASHBOARD_STOP_SECONDS, check_dashboard, listen
from reliamq.runtime.backoff import STABLE_SECONDS
from reliamq.spi import WORKER_NUMBER
from reliamq.telemetry import names
from reliamq.telemetry.registry import metrics_registry

if TYPE_CHECKING:  # the workers start before this slow import
    from reliamq.app import Reliamq

__all__ = ["WorkerPool", "supervise", "worker_command"]

logger = logging.getLogger("reliamq.run")

DASHBOARD = "dashboard"
STEADY_POLL_SECONDS = 0.5
"""How soon the exit of a process that has run stably is noticed."""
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
    target: str,
    load_app: Callable[[], Reliamq],
    command: list[str],
    workers: int,
    *,
    relay: bool,
    ui: str | None,
    metrics: str | None,
    health: str | None,
    health_file: str | None,
) -> NoReturn:
    """Open all ports, run a `WorkerPool`, and exit with its code. The options are those of `reliamq run`.

    The workers import `target` while this process does. `load_app` then checks it, and sets up logging.

    Raises:
        Forked: In a worker that this process has forked.
    """
    begin_startup()
    forks = _prepare_fork(target)

    is_monitored = any(option is not None for option in (metrics, health, health_file))
    collector = ReportCollector(lambda: app.health())  # it is loaded before the first probe
    pool = WorkerPool(command, workers, collector if is_monitored else None, relay=relay)

    with ExitStack() as stack:
        with pool.starting(forks=forks):
            from reliamq.cli.application import import_beside_workers
            from reliamq.cli.processes.monitoring import monitor_in_thread, parse_address, start_monitoring

            import_beside_workers(target, pool.discard_processes)
            app = load_app()
            start_monitoring(collector.health, metrics, health, health_file)
            if ui is not None:
                host, port = parse_address("--ui", ui)
                check_dashboard(app.settings.ui, host)
                pool.add_dashboard(stack.enter_context(listen(host, [port], "address for --ui")))

            end_startup()
            if is_monitored:
                stack.enter_context(monitor_in_thread(app))

        raise typer.Exit(pool.run())


def _prepare_fork(target: str) -> bool:
    """Import the libraries if the processes can share them, and return whether they can."""
    module = target.partition(":")[0]
    if not can_fork(module):
        return False

    preload_libraries()
    gc.freeze()  # a collection in a child would copy every page that has an object
    return can_fork(module)  # a library may have started a thread


class WorkerPool(Supervisor):
    """Keeps worker processes running until a signal or an invalid configuration stops them.

    Args:
        command: Starts one worker.
        workers: The number of workers.
        collector: Receives the workers' reports. Without it, they send none.
        relay: Whether to run a relay, which is supervised like a worker.
    """

    def __init__(
        self,
        command: list[str],
        workers: int,
        collector: ReportCollector | None = None,
        *,
        relay: bool = False,
    ) -> None:
        self._command = command
        self._names = {SupervisedChild(command): f"worker {number + 1}" for number in range(workers)}
        if relay:
            self._names[SupervisedChild([*command, "--relay"])] = "relay"

        super().__init__(list(self._names))
        self._listener: socket.socket | None = None
        self._collector = collector
        self._has_run_stably = False
        metrics_registry.increment(names.RESTARTS, number=0)

    @contextmanager
    def starting(self, *, forks: bool) -> Iterator[None]:
        """Start the processes, which only import the application during the block. They are killed if it fails."""
        with closed_gate(len(self._children)) as gate:
            try:
                with ExitStack() as pipes:  # their threads start after the last fork
                    for child in self._children:
                        start = child.fork if forks else child.spawn
                        with suppress(OSError):  # `run` tries again, and reports the error
                            start(self._environment_of(child), {**self._descriptors_for(child, pipes), "gate": gate})
                yield
                self._handle_signals()
            except Forked:
                raise
            except BaseException:
                self.discard_processes()
                raise

        for child in self._children:
            if child.process is not None:
                self._log_start(child, child.process.pid)

    def discard_processes(self) -> None:
        """Kill the processes of `starting`. `run` starts new ones."""
        for child in self._children:
            child.discard()

    def add_dashboard(self, listener: socket.socket) -> None:
        """Also serve the dashboard, on this socket. Its failures never affect the other processes."""
        self._listener = listener
        self._names[SupervisedChild(self._command)] = DASHBOARD
        self._children = list(self._names)

    def _start(self, child: SupervisedChild) -> None:
        with ExitStack() as pipes:
            pid = child.spawn(self._environment_of(child), self._descriptors_for(child, pipes))
        self._log_start(child, pid)

    def _environment_of(self, child: SupervisedChild) -> dict[str, str]:
        return {**os.environ, WORKER_NUMBER: str(self._children.index(child))}

    def _descriptors_for(self, child: SupervisedChild, pipes: ExitStack) -> dict[str, int]:
        if self._listener is not None and self._names[child] == DASHBOARD:
            return {"listener": self._listener.fileno()}
        if self._collector is None:
            return {}
        return {"reports": pipes.enter_context(self._collector.pipe_for(self._names[child]))}

    def _log_start(self, child: SupervisedChild, pid: int) -> None:
        logger.info("%s %d started", self._role(child), pid)

    def _wait(self) -> None:
        if self._listener is not None and self._stop_level:
            self._listener.close()  # so that a proxy fails over, instead of waiting for the last handler

            dashboard = self._children[-1]
            if dashboard.stopping_since and time.monotonic() - dashboard.stopping_since > DASHBOARD_STOP_SECONDS:
                dashboard.kill()
        super()._wait()

    def _poll_seconds(self) -> float:
        is_steady = not self._stop_level and all(
            child.process and child.uptime > STABLE_SECONDS for child in self._children
        )
        return STEADY_POLL_SECONDS if is_steady else super()._poll_seconds()

    def _report_failed_start(self, child: SupervisedChild, error: OSError, delay: float) -> None:
        logger.error("a %s cannot be started: %s; retrying in %.1f s", self._role(child), error, delay)

    def _on_exit(self, child: SupervisedChild, pid: int, code: int) -> None:
        if self._names[child] == DASHBOARD:
            if not self._stop_level:
                self._restart_later(child, pid, code)
            return

        if self._collector is not None:
            self._collector.mark_exited(self._names[child])

        self._has_run_stably |= child.uptime > STABLE_SECONDS and code not in (EXIT_TEMPFAIL, EXIT_ERROR)

        # An invalid configuration stops all workers, unless one has run stably before. In that case the configuration
        # was changed after the start, and the other workers keep running
        if code == EXIT_ERROR and not self._has_run_stably:
            self._abort()
        elif not self._stop_level:
            metrics_registry.increment(names.RESTARTS)
            self._restart_later(child, pid, code)

    def _restart_later(self, child: SupervisedChild, pid: int, code: int) -> None:
        cause = UNREACHABLE if code == EXIT_TEMPFAIL else describe_exit(code)
        delay = child.back_off(child.uptime)
        logger.error("%s %d %s; restarting in %.1f s", self._role(child), pid, cause, delay)

    def _role(self, child: SupervisedChild) -> str:
        return self._names[child].partition(" ")[0]
