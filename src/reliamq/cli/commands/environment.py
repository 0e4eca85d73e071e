"""`reliamq environment`: marks the servers of an environment, and resets a copy of another one's database."""

from __future__ import annotations

from typing import Annotated

import typer

from reliamq.app import Internals, databases_of
from reliamq.cli.application import load_app, load_shared_app
from reliamq.cli.arguments import Target, Yes, command_group
from reliamq.cli.output.terminal import EXIT_ERROR, confirm, print_notice, print_text
from reliamq.cli.runner import run_async
from reliamq.deployment.environment.servers import read_marks
from reliamq.operations.environments import copies
from reliamq.operations.environments.marking import mark_servers, unmark_servers
from reliamq.runtime.errors import summarize_error

__all__ = ["commands"]

commands = command_group("Mark the servers of an environment, so that they refuse the processes of all others.")


@commands.command()
def show(target: Target) -> None:
    """Show the environment of this process, and the mark of each of its servers.

    Exit code 2: a mark cannot be read.
    """
    app = load_shared_app(target)

    async def read() -> dict[str, str | BaseException | None]:
        async with databases_of(app) as databases:
            return await read_marks(Internals(app).context, databases)

    marks = run_async(read)
    typer.echo(f"this process: {app.settings.environment or 'no environment'}")
    for label, name in marks.items():
        state = f"unknown ({summarize_error(name)})" if isinstance(name, BaseException) else name or "not marked"
        print_text(f"{label}: {state}")

    if any(isinstance(name, BaseException) for name in marks.values()):
        raise typer.Exit(EXIT_ERROR)


@commands.command()
def mark(
    target: Target,
    force: Annotated[
        bool, typer.Option("--force", help="Mark despite running processes without this name, or a former broker.")
    ] = False,
    yes: Yes = False,
) -> None:
    """Mark the databases, the brokers and the lease server with the setting 'environment'.

    From then on, they refuse every process with another name, or none. So deploy the setting to all services first.
    Another environment's mark is never replaced. Run this again after a server is wiped, added or moved.
    """
    app = load_shared_app(target)
    environment = app.settings.environment

    if unmarked := run_async(lambda: mark_servers(app, force=force, dry_run=True)):
        print_text("\n".join(unmarked))
        question = f"Make these servers refuse every process without environment '{environment}'?"
        confirm(question, yes, interactive_only=True)

    run_async(lambda: mark_servers(app, force=force))
    typer.echo(f"all servers are marked as '{environment}'")


@commands.command()
def unmark(target: Target, yes: Yes = False) -> None:
    """Remove the marks that equal the setting 'environment', to correct a mistake or to rename the environment."""
    app = load_shared_app(target)
    environment = app.settings.environment

    if marked := run_async(lambda: unmark_servers(app, dry_run=True)):
        print_text("\n".join(marked))
        confirm(f"Let the processes of any environment use these servers of '{environment}'?", yes)
        run_async(lambda: unmark_servers(app))

    typer.echo(f"no server is marked as '{environment}'")


@commands.command("reset-copy")
def reset_copy(
    target: Target,
    confirmed: Annotated[
        list[str],
        typer.Option(
            "--confirm",
            metavar="ADDRESS",
            help="The copy, as HOST[:PORT]/DATABASE or the path of a SQLite file. Repeat it for tenants' databases.",
        ),
    ],
    snapshot: Annotated[
        bool,
        typer.Option(
            "--snapshot",
            help="The copy has the original's name, and is a physical snapshot or on MySQL. "
            "Never pass this for the original behind a tunnel or a proxy.",
        ),
    ] = False,
) -> None:
    """Empty reliamq's tables in a copy of another environment's database, and mark it with the setting 'environment'.

    This deletes all unsent, delayed and kept messages, sagas, processed ids and history. It refuses a database that is
    in use, or that is where it was when it was marked.
    """
    app = load_app(target)
    labels = run_async(lambda: copies.reset_copy(app, confirmed, is_snapshot=snapshot, notify=print_notice))
    print_text("\n".join(f"{label} is reset, and marked as '{app.settings.environment}'" for label in labels))
