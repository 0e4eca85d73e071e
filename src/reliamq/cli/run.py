"""`reliamq run`: runs the handlers in supervised worker processes."""

from __future__ import annotations

from typing import Annotated

import typer

from reliamq.cli.arguments import HealthFile, HealthPort, LogFormatOption, LogLevelOption, MetricsPort, Target

__all__ = ["run"]


def run(
    target: Target,
    workers: Annotated[int, typer.Option(min=1, help="Number of worker processes.")] = 1,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
    metrics: MetricsPort = None,
    health: HealthPort = None,
    health_file: HealthFile = None,
) -> None:
    """Run the application's handlers in worker processes. A process that dies is restarted.

    If the broker or the database is unreachable, a worker retries with exponential backoff.

    Exit code 2: the application or its configuration is invalid at the first start.

    The first SIGTERM or Ctrl-C lets running handlers finish, the second cancels them, and the third kills the workers.
    """
    # Imported here, so that --help stays fast
    from reliamq.cli.application import load_shared_app, log_to_stderr
    from reliamq.cli.monitoring import monitor_in_thread, start_monitoring
    from reliamq.cli.reports import ReportCollector
    from reliamq.cli.supervisor import Supervisor, worker_command

    app = load_shared_app(target)  # report a broken application once, instead of once per worker
    log_to_stderr(target, log_level, log_format)

    command = worker_command(target, log_level, log_format, collect_metrics=metrics is not None)
    collector = ReportCollector(app.health)
    if not start_monitoring(collector.health, metrics, health, health_file):
        raise typer.Exit(Supervisor(command, workers).run())
    with monitor_in_thread(app):
        raise typer.Exit(Supervisor(command, workers, collector).run())
