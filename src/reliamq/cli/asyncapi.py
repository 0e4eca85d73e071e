"""`reliamq asyncapi`: prints the AsyncAPI document of an application, or what breaks since an older one."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated, Any

import typer

from reliamq.asyncapi import breaking_changes, document_of
from reliamq.cli.application import load_app
from reliamq.cli.arguments import Target
from reliamq.cli.terminal import plain, refuse, say

__all__ = ["asyncapi"]


def asyncapi(
    target: Target,
    diff: Annotated[Path | None, typer.Option(metavar="OLD", help="Say what breaks since this document.")] = None,
    title: Annotated[str | None, typer.Option(help="Of the application.  Without it: its module.")] = None,
    api_version: Annotated[str, typer.Option(help="Of the application.")] = "1",
) -> None:
    """Print the application's topics and messages as an AsyncAPI 3 document in JSON.  No broker is asked.

    With --diff, print each change that breaks consumers instead.  Exit code 1 if there is one.
    """
    document = document_of(load_app(target), title=title or target.partition(":")[0], version=api_version)
    if diff is None:
        typer.echo(json.dumps(document, indent=2))
    elif changes := _changes_since(diff, document):
        typer.echo(plain("\n".join(changes)))
        raise typer.Exit(1)
    else:
        say(f"nothing breaks since {diff}")


def _changes_since(file: Path, document: dict[str, Any]) -> list[str]:
    try:
        return breaking_changes(json.loads(file.read_bytes()), document)  # from bytes, it reads UTF-16 too
    except OSError as error:
        refuse(f"{file} cannot be read: {error.strerror}")
    except (ValueError, RecursionError) as error:
        refuse(f"{file}: {error}; give a file with the JSON that this command printed for the older version")
