"""Starts the program `reliamq`, and loads only what its command needs, so that it starts quickly."""

from __future__ import annotations

import sys

__all__ = ["main"]


def main() -> None:
    """Run the command that the program's arguments name."""
    try:
        _run(*sys.argv[1:])
    except KeyboardInterrupt:  # while something was being imported
        sys.exit(130)


def _run(name: str = "", *rest: str) -> None:
    if name == "--version":
        from importlib.metadata import version

        sys.stdout.write(f"reliamq {version('reliamq')}\n")
        return
    files = [one for one in rest if one != "--ready"]
    if name == "health" and len(files) == 1 and not files[0].startswith("-"):
        from reliamq.cli.probe import probe

        sys.exit(probe(files[0], ready="--ready" in rest))
    from reliamq.cli.commands import COMMANDS, all_commands, command

    if name in COMMANDS:
        # If it were called through `all_commands`, Typer would load pydantic to read the options of that group
        command(name)(list(rest), prog_name=f"reliamq {name}")
    else:
        all_commands()
