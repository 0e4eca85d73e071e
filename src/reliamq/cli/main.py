"""The entry point of the `reliamq` program. To start quickly, it imports only what the command needs."""

from __future__ import annotations

import sys

from reliamq.cli.process_one import exit_on_sigterm

__all__ = ["main"]


def main() -> None:
    """Run the command in `sys.argv`."""
    exit_on_sigterm()
    try:
        _run(*sys.argv[1:])
    except KeyboardInterrupt:  # during an import
        sys.exit(130)


def _run(name: str = "", *rest: str) -> None:
    if name == "--version":
        from importlib.metadata import version

        sys.stdout.write(f"reliamq {version('reliamq')}\n")
        return

    files = [argument for argument in rest if argument != "--ready"]
    if name == "health" and len(files) == 1 and not files[0].startswith("-"):
        from reliamq.cli.probe import probe

        sys.exit(probe(files[0], ready="--ready" in rest))

    from reliamq.cli.commands import COMMANDS, all_commands, command
    from reliamq.cli.processes.forking import run_until_fork

    if name not in COMMANDS:
        all_commands()
        return

    # Bypass `all_commands`, because Typer would import pydantic to parse that group's options
    arguments = run_until_fork(lambda: command(name)(list(rest), prog_name=f"reliamq {name}"))
    if arguments is not None:
        import typer

        from reliamq.cli import worker_process

        sys.argv[1:] = arguments
        typer.run(worker_process.main)
