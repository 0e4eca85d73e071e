"""`reliamq asyncapi`: prints the AsyncAPI document of an application, or the breaking changes since an older one."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated, Any

import typer

from reliamq.asyncapi import breaking_changes, document_of
from reliamq.asyncapi.changes import uncompared_keys
from reliamq.cli.application import load_app
from reliamq.cli.arguments import Target
from reliamq.cli.output.terminal import fail, print_notice, print_text

__all__ = ["asyncapi"]


def asyncapi(
    target: Target,
    diff: Annotated[
        Path | None, typer.Option(metavar="OLD", help="List the breaking changes since this document.")
    ] = None,
    title: Annotated[str | None, typer.Option(help="Title of the document. Default: the application's module.")] = None,
    api_version: Annotated[str, typer.Option(help="Version of the application's API.")] = "1",
) -> None:
    """Print the application's topics and messages as an AsyncAPI 3 document in JSON. No broker is contacted.

    Key functions are called on generated messages, so that a changed key can be recognized.

    With --diff, print each change that breaks consumers instead. Exit code 1: there is a breaking change.
    """
    document = document_of(load_app(target), title=title or target.partition(":")[0], version=api_version)
    if diff is None:
        typer.echo(json.dumps(document, indent=2))
    elif changes := _changes_since(diff, document):
        print_text("\n".join(changes))
        raise typer.Exit(1)
    else:
        print_notice(f"no breaking changes since {diff}")


def _changes_since(file: Path, document: dict[str, Any]) -> list[str]:
    try:
        old = json.loads(file.read_bytes())  # given bytes, json also detects UTF-16
        changes = breaking_changes(old, document)
    except OSError as error:
        fail(f"{file} cannot be read: {error.strerror}")
    except (ValueError, RecursionError) as error:
        fail(f"{file}: {error}; pass the JSON that this command printed for the older version")

    if topics := uncompared_keys(old, document):
        print_notice(f"the keys of these topics could not be compared: {', '.join(topics)}")
    return changes
