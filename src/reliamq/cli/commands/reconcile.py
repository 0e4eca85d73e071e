"""`reliamq reconcile`: accounts for every message that the outbox has sent, and republishes the lost ones."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import redirect_stdout
from dataclasses import asdict, replace
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Annotated

import typer

from reliamq.app import Internals
from reliamq.brokers.groups import describe_unchecked
from reliamq.cli.application import load_app_to_change, load_shared_app
from reliamq.cli.arguments import Json, Target, Yes
from reliamq.cli.output.progress import progress_printer
from reliamq.cli.output.terminal import EXIT_ERROR, confirm, fail, print_notice
from reliamq.cli.output.times import SINCE_FORMATS, format_time, parse_since, parse_time
from reliamq.cli.runner import run_async
from reliamq.cli.target import with_target
from reliamq.history.results import GroupTotals, Reconciliation
from reliamq.runtime.text import visible

if TYPE_CHECKING:  # it loads SQLAlchemy
    from reliamq.history.reconciliation.reconciler import Reconciler

__all__ = ["reconcile"]

EXIT_MISSING = 1
EXIT_UNVERIFIED = 3
IDS_PER_WRITE = 1000
STATES = ("handled", "skipped", "dead", "dropped", "pending", "missing", "unknown", "diverged", "reviewed")


def reconcile(
    target: Target,
    since: Annotated[
        str, typer.Option(metavar="TIME", help=f"Messages sent at or after this time: {SINCE_FORMATS}.")
    ] = "1d",
    until: Annotated[str | None, typer.Option(metavar="TIME", help="Only messages sent before this time.")] = None,
    tenant: Annotated[str | None, typer.Option(help="Only this tenant. Default: all tenants.")] = None,
    repair: Annotated[
        bool, typer.Option("--repair", help="Republish each missing message to the groups that miss it.")
    ] = False,
    strict: Annotated[
        bool,
        typer.Option(
            "--strict",
            help="Exit with code 3 if a message is unknown or diverged, or a group was not checked.",
        ),
    ] = False,
    mark_reviewed: Annotated[
        str | None,
        typer.Option(metavar="CHECKSUM", help="Accept the listed diverged messages. The check prints this command."),
    ] = None,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Check that every message that the outbox has sent is accounted for in each group, and list the missing ids.

    This needs the setting outbox.keep, and does not cover topic.publish. Exit code 1: messages are missing, and were
    not repaired. Exit code 2: a broker or a database could not be read. Exit code 3: a repair has left unknown
    messages after a loss, or --strict has failed.
    """
    from reliamq.deployment.state.checks.other_tables import describe_stranded_rows
    from reliamq.history.reconciliation.diverged import LIST_CHANGED
    from reliamq.history.reconciliation.reconciler import open_reconciler

    start = parse_since(since)
    end = None if until is None else parse_time("--until", until)
    app = load_app_to_change(target) if repair or mark_reviewed else load_shared_app(target)

    async def review(checksum: str) -> int:
        async with open_reconciler(Internals(app).history.snapshot()) as reconciler:
            await reconciler.check(start, end, tenant)
            return await reconciler.mark_reviewed(checksum)

    async def run() -> int:
        async with open_reconciler(Internals(app).history.snapshot()) as reconciler:
            reconciler.on_progress = progress_printer()
            await reconciler.examine(start, end, tenant)
            if repair:
                await reconciler.prepare_repair()
            checked = reconciler.result()
            if not as_json:
                _print_text(reconciler, checked, target)
            for note in checked.notes:
                print_notice(note)

            if repair and reconciler.missing:
                with redirect_stdout(sys.stderr):  # stdout may be a file
                    confirm(f"Republish {reconciler.missing} missing messages?", yes, interactive_only=True)
                await reconciler.repair()

            is_unfinished = repair and await reconciler.explain_repair()
            result = reconciler.result()
            for note in result.notes:
                if note not in checked.notes:
                    print_notice(note)

            if as_json:
                _print_json(reconciler, result)
            elif repair:
                typer.echo(f"{result.repaired} republished")

            stranded = await describe_stranded_rows(Internals(app).context)
            for line in stranded:
                print_notice(f"not checked: {line}")

            is_verified = not result.unknown and not result.unchecked and not stranded
            return _exit_code(result, is_unverified=is_unfinished or (strict and not is_verified))

    if mark_reviewed is not None:
        if not (marked := run_async(partial(review, mark_reviewed))):
            command = with_target(target, "reliamq reconcile --since all")
            fail(f"{LIST_CHANGED}; `{command}` prints the current lists")
        print_notice(f"{marked} marked as reviewed")

    if code := run_async(run):
        raise typer.Exit(code)


def _exit_code(result: Reconciliation, *, is_unverified: bool) -> int:
    if result.missing > result.repaired:
        return EXIT_MISSING
    if not result.is_complete:
        return EXIT_ERROR
    return EXIT_UNVERIFIED if is_unverified else 0


def _print_text(reconciler: Reconciler, result: Reconciliation, target: str) -> None:
    from reliamq.history.resending.commands import advice_for_unknown
    from reliamq.history.tracking.reused_ids import DIVERGED_REASONS

    for totals in result.groups:
        disjoint = replace(totals, handled=totals.handled - totals.reviewed, unknown=totals.unknown - totals.diverged)
        terms = [f"{count} {state}" for state in STATES if (count := getattr(disjoint, state))]
        typer.echo(visible(f"{_label(totals)}: {totals.sent} sent = {' + '.join(terms)}"))

        for reason in totals.unknown_reasons:
            is_diverged = reason in DIVERGED_REASONS
            typer.echo(visible(f"  {reason}" if is_diverged else f"  unknown: {reason}"))
        if totals.replay_command or (disjoint.unknown and not result.is_complete):
            typer.echo(visible(f"  {advice_for_unknown(totals, partial(with_target, target))}"))
        for ids in _in_pages(reconciler.missing_ids(totals)):
            typer.echo("\n".join(f"  missing: {visible(message_id)}" for message_id in ids))
        for ids in _in_pages(reconciler.diverged_ids(totals)):
            typer.echo("\n".join(f"  diverged: {visible(message_id)}" for message_id in ids))
        if totals.review_command:
            command = with_target(target, totals.review_command)
            typer.echo(visible(f"  when you have corrected or accepted each difference, run: {command}"))

    for line in describe_unchecked(result.unchecked):
        typer.echo(visible(f"not checked: {line}"))

    caveat = "" if result.is_complete and not result.unchecked else ", but not every group was checked"
    diverged = f", {result.diverged} diverged" if result.diverged else ""
    typer.echo(
        f"{result.missing} missing{diverged} and {result.unknown - result.diverged} unknown among the messages "
        f"sent from {format_time(result.since)} to {format_time(result.until)}{caveat}"
    )


def _label(totals: GroupTotals) -> str:
    label = f"topic '{totals.topic}'"
    if totals.group:
        label += f", group '{totals.group}'"
    if totals.service is not None:
        label += f" of service '{totals.service}'"
    return label if totals.tenant is None else f"tenant '{totals.tenant}', {label}"


def _print_json(reconciler: Reconciler, result: Reconciliation) -> None:
    """Print one JSON object piece by piece, because the ids need not fit into memory."""
    summary = {
        "since": result.since.isoformat(),
        "until": result.until.isoformat(),
        "missing": result.missing,
        "unknown": result.unknown,
        "diverged": result.diverged,
        "repaired": result.repaired,
        "is_complete": result.is_complete,
        "unchecked": [asdict(entry) for entry in result.unchecked],
        "notes": result.notes,
    }
    typer.echo(_begin_object(summary, "groups"), nl=False)

    for index, totals in enumerate(result.groups):
        counts = {name: value for name, value in asdict(totals).items() if name not in ("missing_ids", "diverged_ids")}
        typer.echo((", " if index else "") + _begin_object(counts, "missing_ids"), nl=False)
        _print_elements(reconciler.missing_ids(totals))
        typer.echo('], "diverged_ids": [', nl=False)
        _print_elements(reconciler.diverged_ids(totals))
        typer.echo("]}", nl=False)

    typer.echo("]}")


def _print_elements(ids: Iterator[str]) -> None:
    for index, page in enumerate(_in_pages(ids)):
        typer.echo((", " if index else "") + ", ".join(map(json.dumps, page)), nl=False)


def _begin_object(members: dict[str, object], array: str) -> str:
    """Return a JSON object with these members, up to the opening bracket of a last member that is an array."""
    return json.dumps({**members, array: []}).removesuffix("]}")


def _in_pages(ids: Iterator[str]) -> Iterator[list[str]]:
    while page := list(islice(ids, IDS_PER_WRITE)):
        yield page
