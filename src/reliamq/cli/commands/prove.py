"""`reliamq prove`: places test orders, kills its own processes under load, and accounts for every message."""

from __future__ import annotations

import signal
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Annotated

import anyio
import typer
from rich.console import Console
from rich.live import Live

from reliamq.cli.output.errors import describe_error
from reliamq.cli.output.terminal import EXIT_INTERRUPTED, fail
from reliamq.cli.proving.bodies import copy_bodies
from reliamq.cli.proving.brokers import BrokerKiller
from reliamq.cli.proving.output import print_introduction, print_result, progress_reporter, result_json
from reliamq.cli.proving.plan import ConnectionClass, Plan, Rule
from reliamq.cli.proving.processes import ProcessPool
from reliamq.cli.proving.proof import Result, prepare, run
from reliamq.cli.proving.report import write_report

__all__ = ["exit_code", "prove"]

EXIT_VIOLATION = 1
DEFAULT_SECONDS = 10.0
DEFAULT_BROKER_KILL_INTERVAL = 5.0


def prove(
    broker: Annotated[
        str | None, typer.Option(help="URL of the broker; default: embedded, in a temporary folder.")
    ] = None,
    database: Annotated[
        str | None, typer.Option(help="URL of the database; default: SQLite, in a temporary folder.")
    ] = None,
    seconds: Annotated[
        float | None,
        typer.Option(
            min=0.1,
            help="How long to place orders; extended if 5 kills take longer.",
            show_default=f"{DEFAULT_SECONDS:.0f}",
        ),
    ] = None,
    messages: Annotated[
        int | None,
        typer.Option(min=1, help="Number of orders to place, instead of --seconds; one in twenty is rolled back."),
    ] = None,
    keys: Annotated[int, typer.Option(min=1, help="Number of accounts (message keys) in the orders.")] = 100,
    input: Annotated[
        Path | None,
        typer.Option(help="Use your own bodies: one JSON object per line; '-' for standard input.", allow_dash=True),
    ] = None,
    applications: Annotated[int, typer.Option(min=1, help="Processes that place orders.")] = 2,
    relays: Annotated[int, typer.Option(min=1, help="Processes that relay the outbox.")] = 2,
    workers: Annotated[int, typer.Option(min=1, help="Processes that apply effects.")] = 2,
    kill_every: Annotated[float, typer.Option(min=0, help="Seconds between process kills; 0 disables them.")] = 0.5,
    kill_broker: Annotated[
        str | None,
        typer.Option(
            metavar="COMMAND",
            help="Kill brokers too, one at a time: 'COMMAND list' names them, 'COMMAND kill NAME' kills one, "
            "'COMMAND start NAME' starts it and returns when it has caught up.",
        ),
    ] = None,
    kill_broker_every: Annotated[
        float | None,
        typer.Option(
            min=0.1,
            help="Seconds from the recovery of all brokers to the next broker kill.",
            show_default=f"{DEFAULT_BROKER_KILL_INTERVAL:.0f}",
        ),
    ] = None,
    seed: Annotated[int, typer.Option(help="Random seed for the accounts and the processes to kill.")] = 1,
    deadline: Annotated[
        float | None,
        typer.Option(
            min=0,
            help="Seconds without progress, after all brokers have recovered, until missing messages count as lost.",
            show_default="60; 10 with --break on the embedded default broker",
        ),
    ] = None,
    report: Annotated[Path | None, typer.Option(help="Write an HTML report to this file.")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="End with one line of JSON.")] = False,
    broken: Annotated[
        Rule | None, typer.Option("--break", help="Break this rule on purpose, to show that the violation is detected.")
    ] = None,
    connection: Annotated[
        ConnectionClass | None,
        typer.Option(help="Place and handle orders on this native connection instead of sessions; needs PostgreSQL."),
    ] = None,
    migrate_to: Annotated[
        str | None,
        typer.Option(metavar="URL", help="Move to this broker halfway, while the orders and the kills continue."),
    ] = None,
) -> None:
    """Start processes that place, relay and handle test orders, kill some of them, and account for every message.

    Exit code 0: no message was lost, duplicated or reordered, and no rolled-back order took effect.

    Exit code 1: one of these violations was found, orders were not placed, a process exited unexpectedly, or the move
    to another broker did not complete.

    Exit code 2: invalid arguments or an unreachable server.

    Exit code 130: Ctrl-C or SIGTERM, with no violation so far. Messages in flight are not checked.
    """
    if sum(value is not None for value in (seconds, messages, input)) > 1:
        fail("--seconds, --messages and --input: give only one; with --input, each line is an order")
    if kill_broker is None and kill_broker_every is not None:
        fail("--kill-broker-every: requires --kill-broker")
    if migrate_to is not None and (messages is not None or input is not None):
        fail("--migrate-to: orders must continue until the move is complete; use --seconds, not --messages or --input")
    if migrate_to is not None and broken is not None:
        fail("--migrate-to and --break: give only one; a broken rule decides which processes are killed")
    if deadline is None:
        deadline = 60 if broken is None or broker is not None else 10

    with _exit_on_known_errors(), tempfile.TemporaryDirectory(prefix="reliamq-prove-") as name:
        if report is not None:
            report.open("a").close()  # fail early if the path is not writable

        folder = Path(name)
        bodies = None if input is None else folder / "bodies.ndjson"
        plan = Plan(
            broker=broker or f"embedded:///{folder}/broker.db",
            database=database or f"sqlite:///{folder}/database.db",
            folder=folder,
            topic=f"prove-{uuid.uuid4().hex[:8]}",
            messages=messages if input is None or bodies is None else copy_bodies(input, bodies, keys=keys),
            keys=keys,
            processes={"application": applications, "relay": relays, "worker": workers},
            seed=seed,
            seconds=seconds or DEFAULT_SECONDS,
            kill_every=kill_every,
            deadline=deadline,
            broken=broken,
            bodies=bodies,
            connection=connection,
            migrate_to=migrate_to,
        )
        brokers = BrokerKiller(kill_broker, every=kill_broker_every or DEFAULT_BROKER_KILL_INTERVAL, seed=seed)
        console = Console(stderr=as_json)
        result = _run(plan, brokers, console)

        print_result(result, console)  # before the report, because writing that may fail
        if as_json:
            typer.echo(result_json(result))
        if report is not None:
            write_report(report, plan, result)
            console.print(f"report: {report}", soft_wrap=True)
        raise typer.Exit(exit_code(result))


def _run(plan: Plan, brokers: BrokerKiller, console: Console) -> Result:
    live = Live(console=console, refresh_per_second=8, transient=True)
    with closing(ProcessPool(plan)) as pool, live:  # the pool forks, so it must start before the display's thread
        anyio.run(prepare, plan, brokers)
        print_introduction(plan, console)
        return run(plan, pool, brokers, progress_reporter(live, plan))


def exit_code(result: Result) -> int:
    """Return the exit code for a result, as documented in `prove`."""
    if not result.holds:
        return EXIT_VIOLATION
    return EXIT_INTERRUPTED if result.interrupted else 0


@contextmanager
def _exit_on_known_errors() -> Iterator[None]:
    """Turn a known error or an interrupt in the `with` block into a one-line message and an exit code."""
    previous_handler = signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that temporary files are removed
    try:
        yield
    except KeyboardInterrupt:
        fail("interrupted before there was anything to check", EXIT_INTERRUPTED)
    except Exception as error:
        reason = describe_error(error)
        if reason is None:
            raise
        fail(reason)
    finally:
        signal.signal(signal.SIGTERM, previous_handler)
