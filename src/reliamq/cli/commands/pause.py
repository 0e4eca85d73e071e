"""`reliamq pause` and `reliamq resume`: stop and restart consumption for a consumer group."""

from __future__ import annotations

import getpass
import os

import typer

from reliamq.cli.application import load_app
from reliamq.cli.arguments import Group, Target
from reliamq.cli.runner import run_async

__all__ = ["pause", "resume"]


def pause(target: Target, group: Group) -> None:
    """Pause a consumer group on all workers and topics, until 'reliamq resume'.

    Running handlers finish. Other messages stay on the broker and use up no attempts. The pause is stored in the
    application's database, so it survives restarts.
    """
    app = load_app(target)
    run_async(lambda: app.pause(group, by=_current_user()))
    typer.echo(f"the workers of '{group}' finish their running handlers, and then wait for 'reliamq resume'")


def resume(target: Target, group: Group) -> None:
    """Resume a paused consumer group."""
    app = load_app(target)
    run_async(lambda: app.resume(group, by=_current_user()))
    typer.echo(f"the workers of '{group}' resume within a few seconds")


def _current_user() -> str:
    try:
        return getpass.getuser()
    except KeyError, OSError:  # in a container, the user id may have no name
        return f"user {os.getuid()}"
