"""`reliamq groups`: lists, removes, restores, renames and backfills consumer groups."""

from __future__ import annotations

import json
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Annotated

import typer

from reliamq.cli.application import check_topic, load_app_to_change, load_shared_app
from reliamq.cli.arguments import AllowRepeats, App, Group, Json, TopicName, Yes, command_group
from reliamq.cli.output.progress import progress_printer
from reliamq.cli.output.terminal import (
    EXIT_ERROR,
    confirm,
    escape_controls,
    fail,
    print_notice,
    print_records,
    print_text,
)
from reliamq.cli.output.times import TIME_FORMATS, format_precise_time, parse_since, parse_time
from reliamq.cli.runner import run_async

if TYPE_CHECKING:  # the commands import these late, because they load SQLAlchemy
    from reliamq.operations.groups.backfill import Backfill
    from reliamq.operations.groups.removal import Removal
    from reliamq.operations.groups.rename import Rename
    from reliamq.operations.groups.restoration import Restoration

__all__ = ["commands"]

commands = command_group("List, remove, rename and backfill consumer groups.")

EXIT_UNFINISHED = 1

DryRun = Annotated[bool, typer.Option("--dry-run", help="Show what would be done, and change nothing.")]


@commands.command("list")
def list_groups(app: App, topic: TopicName = None, as_json: Json = False) -> None:
    """List all groups on the application's current and former topics, including those of other services."""
    from reliamq.operations.groups.inventory import Inventory
    from reliamq.operations.groups.listing import list_all_groups

    application = load_shared_app(app)
    result = run_async(lambda: list_all_groups(Inventory(application), topic))

    if as_json:
        typer.echo(json.dumps(asdict(result)))
        return

    rows = [
        {name: "?" if value is None else value for name, value in asdict(entry).items() if name != "declared"}
        | {"run_by": ", ".join(entry.run_by) or "?"}
        for entry in result.groups
    ]
    print_records(("topic", "group", "lag", "dead letters", "consumers", "run by", "note"), rows)
    for reason in result.incomplete:
        print_notice(f"the list is incomplete: {reason}")


@commands.command()
def remove(
    app: App,
    group: Group,
    topic: Annotated[str | None, typer.Option("--topic", help="Only this topic, which may be a former one.")] = None,
    keep_dead_letters: Annotated[
        bool, typer.Option("--keep-dead-letters", help="Do not drop its dead letters.")
    ] = False,
    dry_run: DryRun = False,
    yes: Yes = False,
) -> None:
    """Delete a group with its backlog, its retries and its dead letters. A group with live consumers is refused."""
    from reliamq.operations.groups.inventory import Inventory
    from reliamq.operations.groups.removal import Removal

    application = load_app_to_change(app)

    async def plan() -> Removal:
        removal = Removal(Inventory(application), group, topic)
        await removal.plan()
        return removal

    removal = run_async(plan)
    _print_removal(removal, keep_dead_letters)
    if dry_run:
        print_text(f"group '{group}' would be removed")
        return

    confirm(escape_controls(f"Remove group '{group}', and discard these messages?"), yes)
    run_async(lambda: removal.run(keep_dead_letters=keep_dead_letters))
    print_text(f"group '{group}' is removed")


def _print_removal(removal: Removal, keep_dead_letters: bool) -> None:
    for remains in removal.remains:
        status = remains.status
        dead_letters = f"{len(remains.dead_letters)} dead letters" + (", which stay" if keep_dead_letters else "")
        if status is None:
            print_text(f"topic '{remains.topic}': the broker does not have the group; {dead_letters}")
        else:
            about = "about " if "unfinished" in status.estimates else ""
            pending = f"{about}{status.unfinished} pending messages, of which {status.retrying} wait for a retry"
            print_text(f"topic '{remains.topic}': {pending}; {dead_letters}")

    for note in removal.notes:
        print_notice(note)


@commands.command()
def restore(app: App, group: Group, dry_run: DryRun = False, yes: Yes = False) -> None:
    """Bring a removed group back, as after a rollback. It continues where it had stopped, and its workers start.

    Exit code 1: the broker may lack some of the messages since then, and the output says how to send them.
    """
    from reliamq.operations.groups.inventory import Inventory
    from reliamq.operations.groups.restoration import Restoration

    application = load_app_to_change(app)

    async def plan() -> Restoration:
        restoration = Restoration(Inventory(application), group, progress_printer())
        await restoration.plan()
        return restoration

    restoration = run_async(plan)
    if not restoration.positions:
        print_text(f"group '{group}' is not removed, so there is nothing to restore")
        return

    _print_restoration(restoration, group)
    if dry_run:
        print_text(f"group '{group}' would be restored")
        return

    confirm(escape_controls(f"Restore group '{group}'?"), yes)
    with _interrupting_on_sigterm():
        run_async(restoration.run)
    print_text(f"group '{group}' is restored; its workers start within a few seconds")
    raise typer.Exit(EXIT_UNFINISHED if any(position.has_gap for position in restoration.positions) else 0)


def _print_restoration(restoration: Restoration, group: str) -> None:
    for position in restoration.positions:
        since = format_precise_time(position.since)
        print_text(f"topic '{position.topic}': the group gets the messages since {since} that it has not finished")
        if position.has_gap:
            print_notice(
                f"topic '{position.topic}': the broker may lack some of them. Afterwards, in each service that "
                f"publishes the topic, run `reliamq groups backfill MODULE:APP {group} --topic {position.topic} "
                f"--since {since} --from-outbox`"
            )


@commands.command()
def rename(
    app: App,
    old: Annotated[str, typer.Argument(metavar="OLD", help="Current name of the consumer group.")],
    new: Annotated[str, typer.Argument(metavar="NEW", help="Its new name.")],
    allow_repeats: Annotated[
        bool, typer.Option("--allow-repeats", help="Accept the listed risks of a repeated effect. --yes does not.")
    ] = False,
    dead_letter_retries: Annotated[
        bool,
        typer.Option(
            "--dead-letter-retries",
            help="Do not wait for delayed retries that the broker cannot list. They become dead letters.",
        ),
    ] = False,
    dry_run: DryRun = False,
    yes: Yes = False,
) -> None:
    """Give a group's backlog, retries, dead letters, inbox and history to a new name, while publishers keep running.

    Run it while the old workers are running, stop them, and run it again. Then start the workers with the new name. It
    is safe to run again after any failure. Exit code 1: the rename is unfinished, and the output says what to do next.
    """
    from reliamq.operations.groups.handover import Unfinished
    from reliamq.operations.groups.inventory import Inventory
    from reliamq.operations.groups.rename import open_rename

    application = load_app_to_change(app)

    async def run() -> str | None:
        """Return why the rename is unfinished, or None."""
        inventory = Inventory(application)
        async with open_rename(
            inventory, old, new, dead_letters_retries=dead_letter_retries, on_progress=progress_printer()
        ) as renaming:
            await renaming.plan()
            _print_rename(renaming)

            if dry_run:
                if consumers := await renaming.describe_consumers(old):
                    print_notice(f"{consumers}, so this run would only prepare the new group")
                print_text(f"group '{old}' would be renamed to '{new}'")
                return None
            if renaming.risks and not allow_repeats:
                return "nothing was changed; pass --allow-repeats to accept that"
            if not _is_confirmed(f"Rename group '{old}' to '{new}'?", yes):
                return "nothing was changed"

            try:
                await renaming.run()
            except Unfinished as reason:
                return f"the rename is unfinished: {reason}"

            for note in renaming.notes:
                print_notice(note)
            print_text(f"group '{old}' is renamed to '{new}'; start its workers")
            return None

    with _interrupting_on_sigterm():
        if reason := run_async(run):
            fail(reason, EXIT_UNFINISHED)


def _print_rename(renaming: Rename) -> None:
    for handover in renaming.handovers:
        status = handover.old_status
        pending = "the old group is deleted" if status is None else f"{status.unfinished} pending messages"
        print_text(f"topic '{handover.topic}': {pending}; {renaming.dead_letters[handover.topic]} dead letters")

    for risk in dict.fromkeys(renaming.risks):
        print_notice(f"an effect may repeat: {risk}")


@commands.command()
def backfill(
    app: App,
    group: Group,
    since: Annotated[str, typer.Option(metavar="TIME", help=f"Messages from this time on: {TIME_FORMATS}, or 'all'.")],
    until: Annotated[str | None, typer.Option(metavar="TIME", help="Only messages before this time.")] = None,
    topic: TopicName = None,
    from_outbox: Annotated[
        bool, typer.Option("--from-outbox", help="Use the kept rows of the outbox, even if the broker has a log.")
    ] = False,
    allow_repeats: AllowRepeats = False,
    dry_run: DryRun = False,
    yes: Yes = False,
) -> None:
    """Give one group past messages, from the broker's log, or from the kept rows of the outbox if it has none.

    The group gets no message that it is known to have handled, dead-lettered or dropped. Exit code 1: messages were
    held back, because they could take effect twice. Exit code 2: a server could not be read, or a message could not be
    sent.
    """
    from reliamq.operations.groups.backfill import BackfillRequest, open_backfill
    from reliamq.operations.groups.inventory import Inventory

    now = time.time()
    start = _as_unix_time(parse_since(since), now)
    end = now if until is None else min(now, _as_unix_time(parse_time("--until", until), now))
    if start >= end:
        fail("--since must be in the past, and before --until")

    application = load_app_to_change(app)
    if topic is not None:
        check_topic(application, topic)
    request = BackfillRequest(group, topic, start, end, from_outbox, allow_repeats)

    async def run() -> int:
        async with open_backfill(Inventory(application), request, progress_printer()) as filling:
            await filling.plan()
            _print_backfill(filling, allow_repeats)

            count = sum(len(plan.to_send) for plan in filling.plans)
            if dry_run:
                print_text(f"{count} messages would be sent")
                return 0
            if count and not _is_confirmed(f"Send {count} messages to group '{group}'?", yes):
                return EXIT_UNFINISHED

            try:
                await filling.send()
            finally:
                print_text(f"{filling.sent} messages sent")

            if allow_repeats or not any(plan.doubtful for plan in filling.plans):
                return 0
            return EXIT_ERROR if filling.problems else EXIT_UNFINISHED

    with _interrupting_on_sigterm():
        raise typer.Exit(run_async(run))


def _print_backfill(filling: Backfill, allow_repeats: bool) -> None:
    for plan in filling.plans:
        for line in filling.past[plan.topic].describe_coverage():
            print_text(line)
        print_text(f"topic '{plan.topic}': {plan.describe()}")

        if plan.doubtful and not allow_repeats:
            print_notice(
                f"topic '{plan.topic}': {plan.doubtful} messages could take effect twice "
                f"({'; '.join(plan.reasons)}). To send them anyway, pass --allow-repeats; --until limits the range"
            )

    for problem in filling.problems:
        print_notice(problem)
    if any(plan.to_send for plan in filling.plans):
        print_notice("the group gets these messages after any newer ones with the same keys that it already has")


def _as_unix_time(moment: datetime | timedelta, now: float) -> float:
    return now - moment.total_seconds() if isinstance(moment, timedelta) else moment.timestamp()


def _is_confirmed(question: str, yes: bool) -> bool:
    """Ask inside a task group, which would wrap the exception of `confirm`."""
    try:
        confirm(escape_controls(question), yes)
    except typer.Abort:
        return False
    return True


@contextmanager
def _interrupting_on_sigterm() -> Iterator[None]:
    """Treat SIGTERM like Ctrl+C, so that a command leaves its groups, and deletes a temporary one."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    previous = signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous)
