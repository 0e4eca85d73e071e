"""Defines the help and the arguments of `reliamq health`.  `main` runs ordinary calls without loading Typer."""

from __future__ import annotations

from typing import Annotated

import typer

from reliamq.cli.probe import probe

__all__ = ["health"]


def health(
    file: Annotated[str, typer.Argument(metavar="FILE", help="What run or relay was given as --health-file.")],
    ready: Annotated[bool, typer.Option("--ready", help="Ask whether it is ready, and not only alive.")] = False,
) -> None:
    """Say whether a running worker or relay lives, for an exec probe.  The exit code is 1 if it does not."""
    raise typer.Exit(probe(file, ready=ready))
