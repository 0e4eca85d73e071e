"""`reliamq health`: its help and arguments. `main` runs ordinary calls directly, without importing Typer."""

from __future__ import annotations

from typing import Annotated

import typer

from reliamq.cli.probe import probe

__all__ = ["health"]


def health(
    file: Annotated[str, typer.Argument(metavar="FILE", help="The --health-file of 'reliamq run' or 'reliamq relay'.")],
    ready: Annotated[bool, typer.Option("--ready", help="Check readiness instead of liveness.")] = False,
) -> None:
    """Check the liveness of a running worker or relay, as an exec probe. Exit code 1: the check failed."""
    raise typer.Exit(probe(file, ready=ready))
