"""Lists all commands.  A command is imported only when somebody calls it or asks for its help."""

from __future__ import annotations

from pkgutil import resolve_name
from typing import Annotated, Any

import typer
from typer.core import TyperCommand, TyperGroup

from reliamq.cli.arguments import command_group

__all__ = ["COMMANDS", "all_commands", "command"]

COMMANDS = {
    "run": ("reliamq.cli.run:run", "Consume for every handler of the application."),
    "relay": ("reliamq.cli.relay:relay", "Send what the outbox holds, until a signal."),
    "publish": ("reliamq.cli.publish:publish", "Publish the lines of a file."),
    "status": ("reliamq.cli.status:status", "Show what waits in each group and in the outbox."),
    "pause": ("reliamq.cli.pause:pause", "Let all workers of a group take no more messages."),
    "resume": ("reliamq.cli.pause:resume", "Let a paused group go on."),
    "health": ("reliamq.cli.health:health", "Say whether a worker or relay lives, for a probe."),
    "audit": ("reliamq.cli.audit:audit", "Read the live settings and say what loses messages."),
    "dead-letters": ("reliamq.cli.dead_letters:commands", "Messages that were given up: show, replay, drop them."),
    "outbox": ("reliamq.cli.outbox:commands", "The outbox table: what waits, what is parked, sending again."),
    "ui": ("reliamq.cli.ui:ui", "Serve the operators' page."),
    "adopt": ("reliamq.cli.adopt:adopt", "Let reliamq trim a topic that existed before it."),
    "asyncapi": ("reliamq.cli.asyncapi:asyncapi", "Describe topics and messages, or say what breaks consumers."),
    "backends": ("reliamq.cli.backends:backends", "List the installed backends."),
    "prove": ("reliamq.cli.prove:prove", "Kill processes under load, and count every message."),
}
"""For the name of each command: where its function is, and its line of help."""


def command(name: str) -> typer.Typer:
    """Import the command with this name."""
    found = resolve_name(COMMANDS[name][0])
    if isinstance(found, typer.Typer):
        return found
    alone = command_group()
    alone.command(name)(found)
    return alone


class _Commands(TyperGroup):
    """The group of all commands, which imports only the command that is called."""

    def __init__(self, **attributes: Any) -> None:
        super().__init__(**attributes)
        self.commands = {name: TyperCommand(name, help=line) for name, (_, line) in COMMANDS.items()}

    def resolve_command(self, ctx: Any, args: list[str]) -> tuple[str | None, Any, list[str]]:
        """Import the command that `args` name.  Return its name, the command, and its own arguments."""
        # A shell needs the command itself to complete its options
        name, named, rest = super().resolve_command(ctx, args)
        return name, named and typer.main.get_command(command(str(name))), rest


all_commands = typer.Typer(
    name="reliamq",
    cls=_Commands,
    no_args_is_help=True,
    rich_markup_mode=None,  # loading Rich takes longer than all the rest of --help
)


@all_commands.callback()
def options(_: Annotated[bool, typer.Option("--version", help="Show the version.")] = False) -> None:
    """Bring every message from a committed business transaction to a finished effect: none lost, none applied twice."""
