"""Defines `reliamq pause` and `reliamq resume`, which stop the work of a group and let it go on."""

from __future__ import annotations

import getpass
import os
from typing import Annotated

import typer

from reliamq.cli.application import load_app
from reliamq.cli.arguments import Target
from reliamq.cli.serving import run_async

__all__ = ["pause", "resume"]

Group = Annotated[str, typer.Argument(metavar="GROUP", help="Name of the group.")]


def pause(target: Target, group: Group) -> None:
    """Let all workers of a group take no more messages, on any topic, until reliamq resume.

    Running handlers finish.  Other messages wait at the broker, and no attempt counts.  The pause is kept in the
    application's database, so it lasts through restarts.
    """
    app = load_app(target)
    run_async(lambda: app.pause(group, by=_user()))
    typer.echo(f"the workers of '{group}' finish their running handlers, and then wait for 'reliamq resume'")


def resume(target: Target, group: Group) -> None:
    """Let a paused group go on."""
    app = load_app(target)
    run_async(lambda: app.resume(group, by=_user()))
    typer.echo(f"the workers of '{group}' go on within a few seconds")


def _user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # in a container a user may have a number and no name
        return f"user {os.getuid()}"
