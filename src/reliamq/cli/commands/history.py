"""`reliamq history`: shows what has happened to a message, and to the messages that it caused."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from datetime import datetime
from typing import Annotated

import typer

from reliamq.cli.application import load_app
from reliamq.cli.arguments import Json, Target
from reliamq.cli.output.terminal import print_notice
from reliamq.cli.output.times import format_precise_time
from reliamq.cli.runner import run_async
from reliamq.history.results import FailedAttempt, GroupOutcome, MessageHistory, MessageState
from reliamq.runtime.text import key_text, visible

__all__ = ["history"]

EXIT_NOT_FOUND = 1
MAX_FAILURES = 3
"""How many failed attempts the tree shows for a group. They are the latest ones."""
STATE_NOTES = {
    MessageState.DELAYED: "delayed: a relay sends it when it is due",
    MessageState.UNSENT: "unsent: it waits for a relay",
    MessageState.UNRECORDED: "unrecorded: it was published directly, or its outbox row is gone",
}


def history(
    target: Target,
    query: Annotated[str, typer.Argument(metavar="QUERY", help="A message id, a key or a correlation id.")],
    as_json: Json = False,
    tenant: Annotated[str | None, typer.Option(help="Only this tenant. Default: all tenants.")] = None,
    limit: Annotated[int, typer.Option(min=1, max=1000, help="Maximum number of messages.")] = 100,
) -> None:
    """Find messages, and show when each was sent, what each group did with it, and which messages it caused.

    Sent messages are found while the setting outbox.keep retains them. The setting services adds the databases of other
    services. Bodies are not shown. Exit code 1: nothing was found.
    """
    app = load_app(target)
    result = run_async(lambda: app.history(query, tenant=tenant, limit=limit))

    if as_json:
        typer.echo(json.dumps(asdict(result), default=_to_json))
    elif result.messages:
        typer.echo("\n\n".join("\n".join(map(visible, _tree(root, is_root=True))) for root in result.messages))

    if not result.messages:
        print_notice(f"no message has the id, key or correlation id '{visible(query)}'")
    if result.is_truncated:
        print_notice("there are more messages than shown; raise --limit, or search for a message id")
    for note in result.notes:
        print_notice(visible(note))

    if not result.messages:
        raise typer.Exit(EXIT_NOT_FOUND)


def _to_json(value: datetime | bytes) -> str | None:
    return key_text(value) if isinstance(value, bytes) else value.isoformat(timespec="milliseconds")


def _tree(message: MessageHistory, *, is_root: bool = False) -> Iterator[str]:
    """Yield the lines of a message, and below it those of the messages that it caused."""
    yield _title(message)

    margin = "│  " if message.caused else "   "
    for line in _details(message, is_root):
        yield margin + line

    for number, caused in enumerate(message.caused, start=1):
        is_last = number == len(message.caused)
        title, *lines = _tree(caused)
        yield ("└─ " if is_last else "├─ ") + title
        for line in lines:
            yield ("   " if is_last else "│  ") + line


def _title(message: MessageHistory) -> str:
    parts = [f"{message.type} on {message.topic}"]
    if message.service is not None:
        parts.append(f"from {message.service}")
    if message.tenant is not None:
        parts.append(f"tenant {message.tenant}")
    if message.key is not None:
        parts.append(f"key {key_text(message.key)}")
    return ", ".join([*parts, f"id {message.id}"])


def _details(message: MessageHistory, is_root: bool) -> Iterator[str]:
    if is_root and message.correlation_id is not None:
        yield f"correlation id {message.correlation_id}"
    if is_root and message.causation_id is not None:
        yield f"caused by {message.causation_id}"

    times = (
        ("created", message.created_at),
        ("due", message.due_at),
        ("sent", message.sent_at),
        ("parked", message.parked_at),
    )
    for label, time in times:
        if time is not None:
            yield f"{format_precise_time(time)}  {label}"

    if message.state in STATE_NOTES:
        yield STATE_NOTES[message.state]
    if message.error:
        yield f"the broker rejected it: {message.error}"
    for outcome in message.groups:
        yield from _group_lines(outcome)


def _group_lines(outcome: GroupOutcome) -> Iterator[str]:
    name = outcome.group if outcome.service is None else f"{outcome.group} ({outcome.service})"
    yield from _failure_lines(name, outcome.failures)

    line = f"{name}: {outcome.state}" + (f": {outcome.detail}" if outcome.detail else "")
    yield line if outcome.at is None else f"{format_precise_time(outcome.at)}  {line}"


def _failure_lines(name: str, failures: Sequence[FailedAttempt]) -> Iterator[str]:
    if len(failures) > MAX_FAILURES:
        yield f"{name}: {len(failures) - MAX_FAILURES} earlier attempts failed; --json lists them"

    for failure in failures[-MAX_FAILURES:]:
        yield f"{format_precise_time(failure.at)}  {name}: attempt {failure.number} failed: {failure.error}"
