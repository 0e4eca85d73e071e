"""Prints what commands say and ask: results on stdout, everything else on stderr."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NoReturn

import typer

from reliamq.runtime.text import visible
from reliamq.spi import Message

if TYPE_CHECKING:
    from reliamq.topics import Topic

__all__ = [
    "REFUSED",
    "TRACEBACK",
    "ask",
    "check_choice",
    "plain",
    "print_message",
    "print_records",
    "refuse",
    "say",
    "whole_message",
]

REFUSED = 2
"""The exit code for bad arguments, input, configuration or an unreachable server."""
TRACEBACK = "RELIAMQ_TRACEBACK"
"""The variable of the environment that asks for whole tracebacks."""


def say(text: str) -> None:
    """Print `reliamq:` and a text on stderr."""
    typer.echo(plain(f"reliamq: {text}"), err=True)


def refuse(text: str, code: int = REFUSED) -> NoReturn:
    """Print why the command cannot go on, and exit.  code: the exit code."""
    say(text)
    raise typer.Exit(code)


def ask(question: str, yes: bool, *, only_people: bool = False) -> None:
    """Ask the user before messages are sent again or removed, and exit with 1 unless the answer is yes.

    yes: the user gave `--yes`, so nothing is asked.  only_people: ask only at a terminal; a script just goes on.
    """
    if not yes and (sys.stdin.isatty() or not only_people):
        typer.confirm(question, abort=True)


def check_choice(ids: Sequence[str] | None, everything: bool) -> None:
    """Exit with 2 if the user gave both message ids and `--all`, or neither."""
    if bool(ids) == everything:
        refuse("name message ids, or say --all")


def plain(text: str) -> str:
    """Return a text with its control characters written out, so that they cannot steer the terminal."""
    return visible(text, keep="\n\t")


def print_records(columns: Sequence[str], records: Sequence[Mapping[str, object]], as_json: bool = False) -> None:
    """Print a table on a terminal.  Into a pipe or file, print a line for each record, its values separated by tabs.

    columns: the titles in the table, in the order of a record's values.  as_json: print the records as JSON instead.
    """
    if as_json:
        typer.echo(json.dumps(records))
        return
    from rich.console import Console  # here, because few commands need it
    from rich.table import Table
    from rich.text import Text

    console, table = Console(), Table()
    rows = [[plain(str(value)) for value in record.values()] for record in records]
    if not console.is_terminal:
        for row in rows:
            typer.echo("\t".join(" ".join(value.split()) for value in row))
        return
    for index, column in enumerate(columns):
        table.add_column(column, overflow="fold", no_wrap=index == 0)  # people copy ids from the first column
    for row in rows:
        table.add_row(*map(Text, row))  # as text, so that Rich reads no markup in it
    console.print(table)


def print_message(fields: Mapping[str, object]) -> None:
    """Print as JSON the fields from `whole_message` and any others, and explain a hidden body."""
    typer.echo(json.dumps(fields, indent=2))
    if fields["body"] is None:
        say("the body is hidden because its topic is sensitive or unknown to the application; --reveal shows it")


def whole_message(message: Message, topics: Mapping[str, Topic[Any]], *, reveal: bool) -> dict[str, object]:
    """Return the fields of a message for JSON, without its id and topic, which the callers add.

    Args:
        message: The message.
        topics: The topics of the application. The body is None if its topic is sensitive, or is not among them.
        reveal: Return the body in any case.
    """
    from reliamq.telemetry.traceparent import trace_id_of  # here, because few commands need it

    topic = topics.get(message.topic)
    shows_body = reveal or (topic is not None and not topic.sensitive)

    return {
        "type": message.type,
        "source": message.source,
        "time": message.time.isoformat(),
        "key": None if message.key is None else message.key.decode(errors="backslashreplace"),
        "sequence": message.sequence,
        "trace_id": trace_id_of(message),
        "headers": dict(message.headers),
        "body": message.body.decode(errors="backslashreplace") if shows_body else None,
    }
