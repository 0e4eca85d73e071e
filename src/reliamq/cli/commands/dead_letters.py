"""`reliamq dead-letters`: lists, shows, replays and drops the messages in the dead-letter queue.

Other applications may share the broker, so these commands see only the dead letters of this application's topics and
groups, unless the user names another topic or group.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Annotated, Any

import typer

from reliamq.app import Reliamq
from reliamq.cli.application import check_topic, load_shared_app
from reliamq.cli.arguments import AllowRepeats, App, Ids, Json, Limit, MessageId, Reveal, TopicName, Yes, command_group
from reliamq.cli.output.progress import progress_printer
from reliamq.cli.output.terminal import (
    confirm,
    fail,
    fail_unknown_ids,
    message_fields,
    print_message,
    print_notice,
    print_records,
    require_ids_or_all,
)
from reliamq.cli.runner import run_async
from reliamq.operations.failures import DeadLetterMatches, DeadLetterQueue, ProgressCallback
from reliamq.spi import DeadLetterRecord

__all__ = ["commands"]

commands = command_group("Inspect, replay and drop the messages in the dead-letter queue.")

GroupName = Annotated[str | None, typer.Option("--group", help="Only this consumer group.")]
TargetGroup = Annotated[
    str | None,
    typer.Option("--to-group", help="Deliver to this consumer group, for example because the handler has moved."),
]
SelectAll = Annotated[
    bool, typer.Option("--all", help="All dead letters of the application that match --topic and --group.")
]


@commands.command("list")
def list_(
    app: App, topic: TopicName = None, group: GroupName = None, limit: Limit = 100, as_json: Json = False
) -> None:
    """List dead letters, oldest first. When piped, the output has one tab-separated line per dead letter."""
    application = load_shared_app(app)
    matches = run_async(lambda: DeadLetterQueue(application, topic=topic, group=group).oldest(limit))
    _check_matches(matches, application, topic, group, None)

    columns = ("message", "topic", "group", "attempts", "failed at", "reason")
    print_records(columns, [_summary(record) for record in matches.records], as_json)


@commands.command()
def show(message_id: MessageId, app: App, reveal: Reveal = False) -> None:
    """Show a dead letter: its body, its headers, and the error in each group where it failed."""
    application = load_shared_app(app)
    for record in run_async(lambda: _select(application, None, None, [message_id])):
        print_message(run_async(partial(_details, record, application, reveal)))


@commands.command()
def replay(
    app: App,
    ids: Ids = None,
    topic: TopicName = None,
    group: GroupName = None,
    select_all: SelectAll = False,
    yes: Yes = False,
    to_group: TargetGroup = None,
    allow_repeats: AllowRepeats = False,
) -> None:
    """Redeliver dead letters to the groups in which they failed, with their original ids.

    A dead letter is deleted once the broker has confirmed its replay. It stays if no handler would receive it, or if
    it could take effect twice, for example because it is older than the inbox window.
    """
    require_ids_or_all(ids, select_all)
    application = load_shared_app(app)

    async def replay_selected() -> int:
        records = await _select(application, topic, group, ids)
        if select_all and records:
            confirm(f"Replay {len(records)} messages?", yes, interactive_only=True)

        progress = _progress_printer(len(records))
        queue = DeadLetterQueue(application)
        return await queue.replay(
            records, together=select_all, progress=progress, to_group=to_group, allow_repeats=allow_repeats
        )

    typer.echo(f"{run_async(replay_selected)} replayed")


@commands.command()
def drop(
    app: App,
    ids: Ids = None,
    topic: TopicName = None,
    group: GroupName = None,
    select_all: SelectAll = False,
    yes: Yes = False,
) -> None:
    """Delete dead letters permanently."""
    require_ids_or_all(ids, select_all)
    application = load_shared_app(app)

    async def drop_selected() -> int:
        records = await _select(application, topic, group, ids)
        if records:
            confirm(f"Permanently delete {len(records)} dead letters?", yes, interactive_only=True)

        return await DeadLetterQueue(application).drop(records, progress=_progress_printer(len(records)))

    typer.echo(f"{run_async(drop_selected)} dropped")


def _progress_printer(total: int) -> ProgressCallback:
    show_progress = progress_printer()
    return lambda done: show_progress(f"{done} of {total}")


async def _select(
    app: Reliamq, topic: str | None, group: str | None, ids: Sequence[str] | None
) -> Sequence[DeadLetterRecord]:
    """Return the dead letters with these message ids, or all dead letters if there are no ids."""
    queue = DeadLetterQueue(app, topic=topic, group=group)
    matches = await (queue.find(ids) if ids else queue.oldest())
    _check_matches(matches, app, topic, group, ids)
    return matches.records


def _check_matches(
    matches: DeadLetterMatches, app: Reliamq, topic: str | None, group: str | None, ids: Sequence[str] | None
) -> None:
    """Report the dead letters that a search skipped. Exit with code 2 if an id, topic or group is unknown."""
    for (other_topic, other_group), count in matches.skipped.items():
        print_notice(
            f"skipped {count} not owned by this application; select with --topic {other_topic} --group {other_group}"
        )

    found_ids = {record.message.id for record in matches.records}
    missing = [message_id for message_id in ids or () if message_id not in found_ids]
    if missing:
        fail_unknown_ids("dead letter", missing)

    if not matches.records and not matches.skipped:  # a misspelled name must not look like an empty queue
        _check_names(app, topic, group)


def _check_names(app: Reliamq, topic: str | None, group: str | None) -> None:
    if topic is not None:
        check_topic(app, topic)

    groups = {declared.name for spec in app.specs() if topic in (None, spec.name) for declared in spec.groups}
    if group is not None and group not in groups:
        fail(f"there is no group '{group}'; the application has {', '.join(sorted(groups)) or 'none'}")


def _summary(record: DeadLetterRecord) -> dict[str, Any]:
    return {
        "message": record.message.id,
        "topic": record.message.topic,
        "group": record.group,
        "attempts": record.attempts,
        "died_at": record.died_at.isoformat(timespec="seconds"),
        "reason": record.reason,
    }


async def _details(record: DeadLetterRecord, app: Reliamq, reveal: bool) -> dict[str, Any]:
    return {
        **_summary(record),
        "handler": record.handler,
        "position": record.position,
        **await message_fields(record.message, app.topics, reveal=reveal),
        "traceback": record.traceback.splitlines(),
    }
