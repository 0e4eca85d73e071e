"""`reliamq dead-letters`: commands that list, show, replay and drop dead letters.

Other applications may use the same broker.  So the commands see only dead letters of this application's topics and
groups, unless the user names another topic or group.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Annotated, Any

import typer

from reliamq.app import Reliamq
from reliamq.cli.application import check_topic, load_shared_app
from reliamq.cli.arguments import App, Ids, Json, Limit, Reveal, Yes, command_group
from reliamq.cli.serving import run_async
from reliamq.cli.terminal import ask, check_choice, print_message, print_records, refuse, say, whole_message
from reliamq.consuming import DeadLetterDesk
from reliamq.spi import DeadLetterRecord

__all__ = ["commands"]

commands = command_group("Messages that were given up: look at them, replay them, drop them.")

TopicName = Annotated[str | None, typer.Option("--topic", help="Only of this topic.")]
GroupName = Annotated[str | None, typer.Option("--group", help="Only of this group.")]
Everything = Annotated[bool, typer.Option("--all", help="All of the application that match --topic and --group.")]
MOST = 1_000_000
TELL_SECONDS = 2.0


@commands.command("list")
def list_(
    app: App, topic: TopicName = None, group: GroupName = None, limit: Limit = 100, as_json: Json = False
) -> None:
    """List dead letters, the oldest first.  In a pipe each dead letter is one line, its values separated by tabs."""
    application = load_shared_app(app)
    records = run_async(lambda: _find(application, topic, group, None, limit))
    columns = ("message", "topic", "group", "attempts", "died at", "reason")
    print_records(columns, [_short(record) for record in records], as_json)


@commands.command()
def show(message_id: str, app: App, reveal: Reveal = False) -> None:
    """Show a message that was given up: its body, its headers, and why each group gave it up."""
    application = load_shared_app(app)
    for record in run_async(lambda: _find(application, None, None, [message_id], MOST)):
        print_message(_whole(record, application, reveal))


@commands.command()
def replay(
    app: App,
    ids: Ids = None,
    topic: TopicName = None,
    group: GroupName = None,
    everything: Everything = False,
    yes: Yes = False,
) -> None:
    """Send dead letters again, with their ids, to the groups that gave them up.  Remove those that are confirmed."""
    check_choice(ids, everything)
    application = load_shared_app(app)

    async def work() -> int:
        records = await _find(application, topic, group, ids, MOST)
        if everything and records:
            ask(f"Deliver {len(records)} messages again?", yes, only_people=True)
        async with application, application.dead_letters() as desk:
            return await desk.replay(records, together=everything, progress=_telling(len(records)))

    typer.echo(f"{run_async(work)} replayed")


@commands.command()
def drop(
    app: App,
    ids: Ids = None,
    topic: TopicName = None,
    group: GroupName = None,
    everything: Everything = False,
    yes: Yes = False,
) -> None:
    """Remove dead letters for good."""
    check_choice(ids, everything)
    application = load_shared_app(app)

    async def work() -> int:
        records = await _find(application, topic, group, ids, MOST)
        if records:
            ask(f"Remove {len(records)} dead letters for good?", yes, only_people=True)
        async with application.dead_letters() as desk:
            return await desk.drop(records, progress=_telling(len(records)))

    typer.echo(f"{run_async(work)} dropped")


def _telling(total: int) -> Callable[[int], None]:
    """Return a function that says every few seconds how many of `total` dead letters are done."""
    told_at = time.monotonic()

    def tell(done: int) -> None:
        nonlocal told_at
        if time.monotonic() - told_at >= TELL_SECONDS:
            told_at = time.monotonic()
            say(f"{done} of {total}")

    return tell


async def _find(
    app: Reliamq, topic: str | None, group: str | None, ids: Sequence[str] | None, limit: int
) -> Sequence[DeadLetterRecord]:
    """Return up to `limit` dead letters of the application, or of the topic or group that the user named.

    ids: the ids of their messages; None: all messages.  Exit with 2 if an id or a name is unknown.
    """
    groups = {spec.name: {one.name for one in spec.groups} for spec in app.specs()}

    def is_own(record: DeadLetterRecord) -> bool:
        """Return whether a dead letter belongs to the application, or the user named its topic or group."""
        if record.message.topic not in groups:
            return topic is not None
        return group is not None or record.group in groups[record.message.topic]

    async with app.dead_letters() as desk:
        if not ids:
            records = await _list(desk, topic, group, limit, is_own)
        else:
            found = [record for message_id in dict.fromkeys(ids) for record in await desk.show(message_id)]
            records = [one for one in found if topic in (None, one.message.topic) and group in (None, one.group)]
    own = [record for record in records if is_own(record)][:limit]
    for (name, its_group), count in Counter((r.message.topic, r.group) for r in records if not is_own(r)).items():
        say(f"left out {count}, not the application's; their names reach them: --topic {name} --group {its_group}")
    there = {record.message.id for record in own}
    if missing := [one for one in ids or () if one not in there]:
        refuse(f"there is no dead letter of message {', '.join(missing)}; nothing was done")
    if not records:  # a misspelt name must not look like an empty list
        _check_names(app, topic, group)
    return own


async def _list(
    desk: DeadLetterDesk, topic: str | None, group: str | None, limit: int, is_own: Callable[[DeadLetterRecord], bool]
) -> Sequence[DeadLetterRecord]:
    """Return the oldest dead letters, accepted by `is_own` or not, until `limit` are accepted or none is left."""
    if limit == MOST:
        return await _all(desk, topic, group)
    asked = limit
    while True:
        records = await desk.list(topic=topic, group=group, limit=asked)
        if len(records) < asked or sum(map(is_own, records)) >= limit:
            return records
        asked *= 10


async def _all(desk: DeadLetterDesk, topic: str | None, group: str | None) -> Sequence[DeadLetterRecord]:
    """Return the last death of each message in each group, oldest first.  For very many, a scan is quickest."""
    found = [one async for page in desk.scan(topic=topic, group=group) for one in page]
    found.sort(key=lambda one: one.died_at)
    # Other programs may give several messages the same id
    last = {(x.message.topic, x.group, x.message.id, x.message.source, x.message.time): x for x in found}
    return sorted(last.values(), key=lambda one: one.died_at)


def _check_names(app: Reliamq, topic: str | None, group: str | None) -> None:
    """Exit with 2 if the application has no such topic or group.  Call this only if no dead letter was found."""
    if topic is not None:
        check_topic(app, topic)
    groups = {one.name for spec in app.specs() if topic in (None, spec.name) for one in spec.groups}
    if group is not None and group not in groups:
        refuse(f"there is no group '{group}'; the application has {', '.join(sorted(groups)) or 'none'}")


def _short(record: DeadLetterRecord) -> dict[str, Any]:
    return {
        "message": record.message.id,
        "topic": record.message.topic,
        "group": record.group,
        "attempts": record.attempts,
        "died_at": record.died_at.isoformat(timespec="seconds"),
        "reason": record.reason,
    }


def _whole(record: DeadLetterRecord, app: Reliamq, reveal: bool) -> dict[str, Any]:
    return {
        **_short(record),
        "handler": record.handler,
        "position": record.position,
        **whole_message(record.message, app.topics, reveal=reveal),
        "traceback": record.traceback.splitlines(),
    }
