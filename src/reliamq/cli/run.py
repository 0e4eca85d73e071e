"""`reliamq run`: runs the handlers in worker processes, and starts dead processes again."""

from __future__ import annotations

from typing import Annotated

import typer

from reliamq.cli.arguments import HealthFile, HealthPort, LogFormatOption, LogLevelOption, MetricsPort, Target

__all__ = ["run"]


def run(
    target: Target,
    workers: Annotated[int, typer.Option(min=1, help="Processes; one that dies is started again.")] = 1,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
    metrics: MetricsPort = None,
    health: HealthPort = None,
    health_file: HealthFile = None,
) -> None:
    """Run the handlers of the application in worker processes.  A process that dies is started again.

    If the broker or the database cannot be reached, a worker tries again after a pause.  The pauses grow.

    Exit code 2: the application or its configuration is wrong at the first start.

    The first SIGTERM or Ctrl-C lets only running handlers finish, the second cancels them, the third kills the workers.
    """
    from reliamq.cli.application import load_shared_app, log_to_stderr  # here, because --help needs none of it
    from reliamq.cli.monitoring import start_monitoring, watching
    from reliamq.cli.reports import Board
    from reliamq.cli.supervisor import Supervisor, worker_command

    app = load_shared_app(target)  # so that its faults are told here, once, and not by every worker
    log_to_stderr(target, log_level, log_format)
    command = worker_command(target, log_level, log_format, counts=metrics is not None)
    board = Board(app.health)
    if not start_monitoring(board.health, metrics, health, health_file):
        raise typer.Exit(Supervisor(command, workers).run())
    with watching(app):
        raise typer.Exit(Supervisor(command, workers, board).run())
