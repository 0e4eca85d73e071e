"""`reliamq outbox replay`: resends the messages that reconciliation cannot decide."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from reliamq.app import Internals, Reliamq
from reliamq.cli.application import check_topic, load_shared_app
from reliamq.cli.arguments import AllowRepeats, App, TenantName, Yes
from reliamq.cli.output.progress import progress_printer
from reliamq.cli.output.terminal import EXIT_ERROR, confirm, print_notice, print_records
from reliamq.cli.output.times import SINCE_FORMATS, format_time, parse_since, parse_time
from reliamq.cli.runner import run_async
from reliamq.cli.target import with_target
from reliamq.spi import KeptWindow

if TYPE_CHECKING:  # it loads SQLAlchemy
    from reliamq.history.resending.outbox import OutboxReplay

__all__ = ["replay"]

EXIT_HELD_BACK = 1


def replay(
    app: App,
    since: Annotated[str, typer.Option(metavar="TIME", help=f"Rows sent at or after this time: {SINCE_FORMATS}.")],
    until: Annotated[str | None, typer.Option(metavar="TIME", help="Only rows sent before this time.")] = None,
    topic: Annotated[str | None, typer.Option(help="Only this topic.")] = None,
    group: Annotated[str | None, typer.Option(help="Only to this consumer group.")] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show what would be sent, and change nothing.")] = False,
    allow_repeats: AllowRepeats = False,
    yes: Yes = False,
    tenant: TenantName = None,
) -> None:
    """Resend retained rows to the groups that may have lost them. Use 'reliamq reconcile --repair' first.

    A group gets no message that it is known to have handled, dead-lettered, dropped or skipped. Only repeatable
    handlers get handled messages again. Exit code 1: messages were held back, because they could take effect twice, or
    the broker cannot list all groups. Exit code 2: a server could not be read, or a message could not be sent.
    """
    from reliamq.history.resending.outbox import open_replay
    from reliamq.outbox.sent import ReplayRequest

    start = parse_since(since)
    end = None if until is None else parse_time("--until", until)
    application = load_shared_app(app)

    async def run() -> int:
        async with application.outbox_store(tenant=tenant) as store:
            window = await store.kept(since=start, until=end, topic=topic)
        _print_window(application, window, topic)

        request = ReplayRequest(window, topic, group, allow_repeats)
        async with open_replay(Internals(application).history.snapshot(), tenant, request) as outbox_replay:
            outbox_replay.on_progress = progress_printer()
            await outbox_replay.plan()
            _print_plan(outbox_replay)

            if dry_run:
                typer.echo(f"{outbox_replay.rows} would be replayed")
            else:
                await _send(outbox_replay, yes)

            held = outbox_replay.describe_held(partial(with_target, app))
            for problem in [*outbox_replay.failures, *held]:
                print_notice(problem)

            if outbox_replay.failures or (held and not outbox_replay.is_complete):
                return EXIT_ERROR
            return EXIT_HELD_BACK if held else 0

    exit_code = run_async(run)
    if not dry_run:
        raise typer.Exit(exit_code)


async def _send(outbox_replay: OutboxReplay, yes: bool) -> None:
    printed = outbox_replay.notes
    if outbox_replay.rows:
        confirm(f"Send {outbox_replay.rows} rows again?", yes)

    typer.echo(f"{await outbox_replay.send()} replayed")
    for note in outbox_replay.notes:
        if note not in printed:
            print_notice(note)


def _print_plan(outbox_replay: OutboxReplay) -> None:
    for plan in outbox_replay.plans:
        print_notice(f"{plan.subject}: {plan.describe()}")

    for note in outbox_replay.notes:
        print_notice(note)


def _print_window(app: Reliamq, window: KeptWindow, topic: str | None) -> None:
    if not window.rows and topic is not None:
        check_topic(app, topic)

    if window.since < window.complete_from:
        print_notice(f"rows sent before {format_time(window.complete_from)} may have expired (outbox.keep)")
    if window.oldest_sent_at is None:
        print_notice("no sent rows are retained")
    elif window.since < window.oldest_sent_at:
        print_notice(f"the oldest retained row was sent at {format_time(window.oldest_sent_at)}")
    elif window.since > window.oldest_sent_at:
        print_notice(f"older kept rows, back to {format_time(window.oldest_sent_at)}, are outside the range")

    if window.rows:
        rows = [
            {
                "topic": kept.topic,
                "rows": kept.rows,
                "from": format_time(kept.first_sent_at),
                "to": format_time(kept.last_sent_at),
            }
            for kept in window.topics
        ]
        print_records(("topic", "rows", "first sent", "last sent"), rows)
