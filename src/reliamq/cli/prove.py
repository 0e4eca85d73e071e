"""`reliamq prove`: places test orders, kills the processes that it started for them, and counts every message."""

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

from reliamq.cli.failures import what_failed
from reliamq.cli.terminal import refuse
from reliamq.proving.bodies import copy_bodies
from reliamq.proving.brokers import BrokerKiller
from reliamq.proving.plan import Plan, Rule
from reliamq.proving.processes import Fleet
from reliamq.proving.proof import Result, prepare, run
from reliamq.proving.report import write_report
from reliamq.proving.showing import print_introduction, print_result, progress_shower, result_json

__all__ = ["exit_code", "prove"]

WRONG = 1
INTERRUPTED = 130
DEFAULT_SECONDS = 10.0
DEFAULT_BROKER_PAUSE = 5.0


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
            help="How long orders are placed; longer where 5 kills take longer.",
            show_default=f"{DEFAULT_SECONDS:.0f}",
        ),
    ] = None,
    messages: Annotated[
        int | None,
        typer.Option(min=1, help="Orders to place instead, however long it takes; one in twenty is rolled back."),
    ] = None,
    keys: Annotated[int, typer.Option(min=1, help="Accounts that they are spread over.")] = 100,
    input: Annotated[
        Path | None,
        typer.Option(help="Your own bodies instead: one JSON object a line; '-' for standard input.", allow_dash=True),
    ] = None,
    applications: Annotated[int, typer.Option(min=1, help="Processes that place orders.")] = 2,
    relays: Annotated[int, typer.Option(min=1, help="Processes that relay the outbox.")] = 2,
    workers: Annotated[int, typer.Option(min=1, help="Processes that apply effects.")] = 2,
    kill_every: Annotated[float, typer.Option(min=0, help="Seconds between two kills of processes; 0: none.")] = 0.5,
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
            help="Seconds from when all brokers are whole to the next kill of one.",
            show_default=f"{DEFAULT_BROKER_PAUSE:.0f}",
        ),
    ] = None,
    seed: Annotated[int, typer.Option(help="Chooses accounts and victims.")] = 1,
    deadline: Annotated[
        float | None,
        typer.Option(
            min=0,
            help="Seconds without an effect after which the rest is lost, counted from when all brokers are whole.",
            show_default="60; 10 where a rule is broken and the broker is a file",
        ),
    ] = None,
    report: Annotated[Path | None, typer.Option(help="Write a page about it to this HTML file.")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="End with one line of JSON.")] = False,
    broken: Annotated[
        Rule | None, typer.Option("--break", help="Break this rule on purpose; it must be caught.")
    ] = None,
) -> None:
    """Start processes that place, send and handle test orders, kill some of them, and count every message at the end.

    Exit code 0: no message was lost, doubled or reordered, and no order that was rolled back took effect.

    Exit code 1: at least one of these faults was found, or orders were not placed, or a process ended by itself.

    Exit code 2: bad arguments or an unreachable server.

    Exit code 130: Ctrl-C or SIGTERM, and nothing was wrong so far.  Messages that were on their way are not judged.
    """
    if sum(value is not None for value in (seconds, messages, input)) > 1:
        refuse("--seconds, --messages and --input: give one; with --input each of its lines is an order")
    if kill_broker is None and kill_broker_every is not None:
        refuse("--kill-broker-every: give --kill-broker, or there is nothing to kill brokers with")
    with _clear_ends(), tempfile.TemporaryDirectory(prefix="reliamq-prove-") as name:
        if report is not None:
            report.open("a").close()  # a path that cannot be written is told before anything runs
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
            deadline=deadline if deadline is not None else 60 if broken is None or broker is not None else 10,
            broken=broken,
            bodies=bodies,
        )
        brokers = BrokerKiller(kill_broker, every=kill_broker_every or DEFAULT_BROKER_PAUSE, seed=seed)
        console = Console(stderr=as_json)
        result = _run(plan, brokers, console)
        print_result(result, console)  # before the page, which may fail
        if as_json:
            typer.echo(result_json(result))
        if report is not None:
            write_report(report, plan, result)
            console.print(f"report: {report}", soft_wrap=True)
        raise typer.Exit(exit_code(result))


def _run(plan: Plan, brokers: BrokerKiller, console: Console) -> Result:
    live = Live(console=console, refresh_per_second=8, transient=True)
    with closing(Fleet(plan)) as fleet, live:  # the fleet before the display has its thread, because it forks
        anyio.run(prepare, plan, brokers)
        print_introduction(plan, console)
        return run(plan, fleet, brokers, progress_shower(live, plan))


def exit_code(result: Result) -> int:
    """Return the exit code for a result, as `prove` explains it."""
    if not result.holds:
        return WRONG
    return INTERRUPTED if result.interrupted else 0


@contextmanager
def _clear_ends() -> Iterator[None]:
    """If the `with` block fails with a known error, or is interrupted, print one line that says so, and exit."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that temporary files are removed
    try:
        yield
    except KeyboardInterrupt:
        refuse("interrupted before there was anything to judge", INTERRUPTED)
    except Exception as error:
        if (why := what_failed(error)) is None:
            raise
        refuse(why)
    finally:
        signal.signal(signal.SIGTERM, before)
