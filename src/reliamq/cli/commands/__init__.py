"""The table of commands. A command's module is imported only when the command is run or its help is shown."""

from __future__ import annotations

from pkgutil import resolve_name
from typing import Annotated, Any

import typer
from typer.core import TyperCommand, TyperGroup

from reliamq.cli.arguments import command_group

__all__ = ["COMMANDS", "all_commands", "command"]

COMMANDS_BY_TASK = {
    "Develop and test": {
        "dev": ("dev:dev", "Run worker, relay and dashboard; reload on changes."),
        "publish": ("commands.publish:publish", "Publish each line of a file as a message."),
        "asyncapi": ("commands.asyncapi:asyncapi", "Print the AsyncAPI document, or its breaking changes."),
        "prove": ("commands.prove:prove", "Kill processes under load, and count every message."),
        "backends": ("commands.backends:backends", "List the installed backends."),
    },
    "Deploy and run": {
        "audit": ("commands.audit:audit", "Report live settings that can lose messages."),
        "declare": ("commands.declare:declare", "Create the missing topics, groups and tables."),
        "environment": ("commands.environment:commands", "Mark an environment's servers; reset a database copy."),
        "schemas": ("commands.schemas:commands", "Check and register schemas in the schema registry."),
        "run": ("commands.run:run", "Run the application's handlers in worker processes."),
        "relay": ("commands.relay:relay", "Relay messages from the outbox to the broker."),
    },
    "Monitor": {
        "status": ("commands.status:status", "Show consumer lag and the outbox backlog."),
        "health": ("commands.health:health", "Probe the liveness or readiness of a worker or relay."),
        "ui": ("commands.ui:ui", "Serve the dashboard."),
        "history": ("commands.history:history", "Find messages by id, key or correlation id."),
        "sagas": ("commands.sagas:commands", "List open sagas, and show the history of one."),
    },
    "Handle failures": {
        "dead-letters": ("commands.dead_letters:commands", "Inspect, replay and drop dead letters."),
        "outbox": ("commands.outbox:commands", "Inspect the outbox; requeue, purge or replay rows."),
        "reconcile": ("commands.reconcile:reconcile", "Find lost messages by id, and republish them."),
        "pause": ("commands.pause:pause", "Pause a consumer group on all workers."),
        "resume": ("commands.pause:resume", "Resume a paused consumer group."),
    },
    "Change groups, topics and brokers": {
        "groups": ("commands.groups:commands", "List, remove, rename and backfill consumer groups."),
        "repartition": ("commands.repartition:repartition", "Raise the number of partitions of a live topic."),
        "adopt": ("commands.adopt:adopt", "Let reliamq trim a topic that it did not create."),
        "forget-broker": ("commands.forget_broker:forget_broker", "Give up a former broker that is gone for good."),
    },
}
"""The sections of `reliamq --help`."""

COMMANDS = {name: entry for section in COMMANDS_BY_TASK.values() for name, entry in section.items()}
"""The import path below `reliamq.cli` and the one-line help of each command."""


def command(name: str) -> typer.Typer:
    """Import the command with this name."""
    implementation = resolve_name(f"reliamq.cli.{COMMANDS[name][0]}")
    if isinstance(implementation, typer.Typer):
        return implementation

    wrapper = command_group()
    wrapper.command(name)(implementation)
    return wrapper


class _LazyGroup(TyperGroup):
    """The top-level command group, which imports only the command that is run."""

    def __init__(self, **attributes: Any) -> None:
        super().__init__(**attributes)
        self.commands = {name: TyperCommand(name, help=summary) for name, (_, summary) in COMMANDS.items()}

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """List the commands by task, with all summaries in one column."""
        width = max(map(len, COMMANDS))
        for task, section in COMMANDS_BY_TASK.items():
            with formatter.section(task):
                formatter.write_dl([(name.ljust(width), summary) for name, (_, summary) in section.items()])

    def resolve_command(self, ctx: Any, args: list[str]) -> tuple[str | None, Any, list[str]]:
        """Import the command that `args` name, and return its name, the command and the remaining arguments."""
        # Shell completion needs the real command, because the placeholder has no options
        name, placeholder, rest = super().resolve_command(ctx, args)
        return name, placeholder and typer.main.get_command(command(str(name))), rest


all_commands = typer.Typer(
    name="reliamq",
    cls=_LazyGroup,
    no_args_is_help=True,
    rich_markup_mode=None,  # importing Rich takes longer than the rest of --help
)


@all_commands.callback()
def options(_: Annotated[bool, typer.Option("--version", help="Show the version.")] = False) -> None:
    """Bring every message from a committed business transaction to a finished effect: none lost, none applied twice."""
