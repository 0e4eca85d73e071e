"""`reliamq run`: runs the handlers in supervised worker processes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from reliamq.cli.arguments import HealthFile, HealthPort, LogFormatOption, LogLevelOption, MetricsPort, Target, UiPort

if TYPE_CHECKING:
    from reliamq.app import Reliamq

__all__ = ["run"]


def run(
    target: Target,
    workers: Annotated[int, typer.Option(min=1, help="Number of worker processes.")] = 1,
    groups: Annotated[
        list[str] | None,
        typer.Option("--group", metavar="NAME", help="Run only the handlers of this consumer group. Can be repeated."),
    ] = None,
    topics: Annotated[
        list[str] | None,
        typer.Option(
            "--topic",
            metavar="NAME",
            help="Run only the handlers of this topic. Can be repeated. With --group, a handler must match both.",
        ),
    ] = None,
    relay: Annotated[
        bool, typer.Option("--relay", help="Also run the outbox relay, in one additional process. Needs a database.")
    ] = False,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
    metrics: MetricsPort = None,
    health: HealthPort = None,
    health_file: HealthFile = None,
    ui: UiPort = None,
) -> None:
    """Run the application's handlers in worker processes. A process that dies is restarted.

    If the broker or the database is unreachable, a worker retries with exponential backoff.

    With --relay, one relay runs for any number of workers, and sends the rows of all topics, regardless of --group and
    --topic. It is restarted and stopped like a worker, and the health probes and the metrics include it.

    With --ui, one dashboard runs for any number of workers, also while they wait for a server. It is restarted like a
    worker, but does not affect the health probes.

    Exit code 2: the application or its configuration is invalid at the first start.

    The first SIGTERM or Ctrl-C lets running handlers finish, the second cancels them, and the third kills the workers.
    """
    # Imported here, so that --help stays fast
    from reliamq.cli.processes.worker_pool import supervise, worker_command

    def load_app() -> Reliamq:
        from reliamq.cli.application import load_shared_app, log_to_stderr

        app = load_shared_app(target, is_server=not any(name.startswith("schedule.") for name in topics or ()))
        log_to_stderr(target, log_level, log_format)
        _check_selection(app, groups or [], topics or [])
        if relay:
            _check_relay(app)
        return app

    command = [
        *worker_command(target, log_level, log_format, collect_metrics=metrics is not None),
        *(f"--group={name}" for name in groups or ()),
        *(f"--topic={name}" for name in topics or ()),
    ]
    supervise(
        target, load_app, command, workers, relay=relay, ui=ui, metrics=metrics, health=health, health_file=health_file
    )


def _check_selection(app: Reliamq, groups: list[str], topics: list[str]) -> None:
    """Exit with code 2 if a group or topic selects no handler."""
    from reliamq.app import Internals
    from reliamq.cli.output.terminal import fail
    from reliamq.spi import ConfigurationError

    try:
        Internals(app).check_selection(groups, topics)
    except ConfigurationError as error:
        fail(str(error))


def _check_relay(app: Reliamq) -> None:
    """Exit with code 2 if the application cannot run both workers and a relay."""
    from reliamq.app import databases_of
    from reliamq.cli.output.terminal import fail

    if not databases_of(app).has_outbox:
        fail(
            "--relay needs a database, because the relay reads the outbox table; "
            "set RELIAMQ_DATABASE or 'database' in reliamq.toml, or remove --relay"
        )
    if not app.handlers:
        fail("the application has no handlers to run; to run only the relay, use 'reliamq relay', which also has --ui")
