"""The entry point of the `reliamq` program. To start quickly, it imports only what the command needs."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from reliamq.cli.process_one import exit_on_sigterm
from reliamq.cli.processes.forking import Forked, catches_forked

__all__ = ["main"]


def main() -> None:
    """Run the command in `sys.argv`."""
    exit_on_sigterm()
    try:
        if (arguments := _run_until_fork()) is not None:
            _run_worker(arguments)
    except KeyboardInterrupt:  # during an import
        sys.exit(130)


def _run_until_fork() -> Sequence[str] | None:
    """Run the command. In a worker that it has forked, return the worker's arguments."""
    token = catches_forked.set(True)
    try:
        _run(*sys.argv[1:])
    except Forked as forked:
        return forked.arguments
    finally:
        catches_forked.reset(token)
    return None


def _run_worker(arguments: Sequence[str]) -> None:
    import typer

    from reliamq.cli import worker_process

    sys.argv[1:] = arguments
    typer.run(worker_process.main)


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

    if name in COMMANDS:
        # Bypass `all_commands`, because Typer would import pydantic to parse that group's options
        command(name)(list(rest), prog_name=f"reliamq {name}")
    else:
        all_commands()
