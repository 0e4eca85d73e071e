"""Terminal output and prompts. Results go to stdout, and everything else to stderr."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NoReturn

import typer

from reliamq.runtime.text import key_text, visible
from reliamq.spi import Message

if TYPE_CHECKING:
    from reliamq.operations.bodies import ShownBody
    from reliamq.topics import Topic

__all__ = [
    "EXIT_ERROR",
    "EXIT_INTERRUPTED",
    "EXIT_TEMPFAIL",
    "TRACEBACK_VARIABLE",
    "confirm",
    "escape_controls",
    "fail",
    "fail_unknown_ids",
    "message_fields",
    "message_fields_offline",
    "print_message",
    "print_notice",
    "print_records",
    "print_text",
    "require_ids_or_all",
]

EXIT_ERROR = 2
"""The exit code for invalid arguments, input or configuration, and for an unreachable server."""
EXIT_TEMPFAIL = 75  # EX_TEMPFAIL in sysexits.h
EXIT_INTERRUPTED = 130
TRACEBACK_VARIABLE = "RELIAMQ_TRACEBACK"
"""The environment variable that enables full tracebacks."""


def print_text(text: str) -> None:
    """Print a result on stdout, with its control characters escaped."""
    typer.echo(escape_controls(text))


def print_notice(text: str) -> None:
    """Print a line on stderr, with the prefix `reliamq:`."""
    typer.echo(escape_controls(f"reliamq: {text}"), err=True)


def fail(text: str, code: int = EXIT_ERROR) -> NoReturn:
    """Print an error message, and exit with `code`."""
    print_notice(text)
    raise typer.Exit(code)


def fail_unknown_ids(kind: str, ids: Sequence[str]) -> NoReturn:
    """Exit with code 2 because no `kind` of record, such as a dead letter, has these message ids."""
    from reliamq.settings.app_path import is_app_path  # imported here, because the package loads pydantic

    text = f"there is no {kind} with id {', '.join(ids)}; nothing was done"
    if is_app_path(ids[0]):
        text += f". If {ids[0]} is meant as the application, check its spelling, and name the application only once"
    fail(text)


def confirm(question: str, yes: bool, *, interactive_only: bool = False) -> None:
    """Ask for confirmation, and exit with code 1 if the user declines.

    Args:
        question: The prompt.
        yes: The value of `--yes`, which skips the prompt.
        interactive_only: Also skip the prompt if stdin is not a terminal.
    """
    if not yes and (sys.stdin.isatty() or not interactive_only):
        typer.confirm(question, abort=True)


def require_ids_or_all(ids: Sequence[str] | None, select_all: bool) -> None:
    """Exit with code 2 if the user passed both message ids and `--all`, or neither."""
    if bool(ids) == select_all:
        fail("pass either message ids or --all")


def escape_controls(text: str) -> str:
    """Escape all control characters except newlines and tabs, to prevent terminal escape injection."""
    return visible(text, keep="\n\t")


def print_records(columns: Sequence[str], records: Sequence[Mapping[str, object]], as_json: bool = False) -> None:
    """Print records as a table on a terminal, or as tab-separated lines to a pipe or file.

    Args:
        columns: The column titles, in the order of a record's values.
        records: The records.
        as_json: Print the records as JSON instead.
    """
    if as_json:
        typer.echo(json.dumps(records))
        return

    # Imported here, because Rich is slow to load and few commands need it
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    console = Console()
    rows = [[escape_controls(str(value)) for value in record.values()] for record in records]
    if not console.is_terminal:
        for row in rows:
            typer.echo("\t".join(" ".join(value.split()) for value in row))
        return

    table = Table()
    for index, column in enumerate(columns):
        table.add_column(column, overflow="fold", no_wrap=index == 0)  # users copy ids from the first column
    for row in rows:
        table.add_row(*map(Text, row))  # `Text` keeps Rich from interpreting markup
    console.print(table)


def print_message(fields: Mapping[str, object]) -> None:
    """Print the result of `message_fields` and any other fields as JSON, and explain a hidden body."""
    typer.echo(json.dumps(fields, indent=2))
    if fields["body"] is None:
        print_notice(
            "the body is hidden because its topic is sensitive or unknown to the application; --reveal shows it"
        )


async def message_fields(message: Message, topics: Mapping[str, Topic[Any]], *, reveal: bool) -> dict[str, object]:
    """Return the fields of a message for JSON, without its id and topic, which the callers add.

    The body is decoded through its topic. The field `body_note` exists if that was not completely possible.

    Args:
        message: The message.
        topics: The topics of the application. The body is None if its topic is sensitive, or is not among them.
        reveal: Return the body in any case.
    """
    from reliamq.operations.bodies import show_body  # imported here, because few commands need it

    topic = topics.get(message.topic)
    return _fields_with(message, await show_body(message, topic) if reveal or _is_visible(topic) else None)


def message_fields_offline(message: Message, topics: Mapping[str, Topic[Any]]) -> dict[str, object]:
    """Like `message_fields` without `reveal`, but download neither a body nor a schema."""
    from reliamq.operations.bodies import show_body_offline

    topic = topics.get(message.topic)
    return _fields_with(message, show_body_offline(message, topic) if _is_visible(topic) else None)


def _is_visible(topic: Topic[Any] | None) -> bool:
    return topic is not None and not topic.sensitive


def _fields_with(message: Message, body: ShownBody | None) -> dict[str, object]:
    from reliamq.telemetry.traceparent import trace_id_of

    fields: dict[str, object] = {
        "type": message.type,
        "source": message.source,
        "time": message.time.isoformat(),
        "key": key_text(message.key),
        "sequence": message.sequence,
        "trace_id": trace_id_of(message),
        "correlation_id": message.correlation_id,
        "causation_id": message.causation_id,
        "headers": dict(message.headers),
        "content_type": message.content_type,
        "body": None if body is None else body.text,
    }
    if body is not None and body.note:
        fields["body_note"] = body.note
    return fields
