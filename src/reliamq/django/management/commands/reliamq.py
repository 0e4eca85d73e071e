"""`manage.py reliamq COMMAND`: runs a command of the program `reliamq` with the project's application."""

from __future__ import annotations

import os
import sys
import sysconfig
from argparse import REMAINDER, ArgumentParser, RawDescriptionHelpFormatter
from collections.abc import Sequence
from contextvars import copy_context
from functools import partial
from typing import Any

import typer.main
from django.core.management.base import BaseCommand, DjangoHelpFormatter, SystemCheckError

from reliamq.cli.commands import COMMANDS, command
from reliamq.cli.supervisor import worker_program
from reliamq.cli.terminal import EXIT_ERROR
from reliamq.spi import WORKER_NUMBER

__all__ = ["Command"]

APPLICATION = "reliamq.django.entry:app"
AS_WORKER = "--as-worker"
"""Makes `manage.py reliamq run` one of its own workers.  The arguments of the worker process follow it."""


class _Help(DjangoHelpFormatter, RawDescriptionHelpFormatter):
    """Keeps the lines of the list of commands."""


class Command(BaseCommand):
    """Passes its arguments to the program `reliamq`, which also chooses the exit code and takes the signals."""

    help = "\n".join(["Run a command of reliamq:", *(f"  {name:14}{line}" for name, (_, line) in COMMANDS.items())])
    requires_system_checks = ("reliamq",)

    def create_parser(self, prog_name: str, subcommand: str, **options: Any) -> Any:
        # django-configurations replaces the inherited method with one that takes no options
        parser = super().create_parser(prog_name, subcommand, **options)
        parser.formatter_class = _Help
        return parser

    def run_from_argv(self, argv: list[str]) -> None:
        if AS_WORKER in argv:
            _run_worker(argv[argv.index(AS_WORKER) + 1 :])
            return

        context = copy_context()
        if (script := _own_script(argv)) is not None:
            context.run(worker_program.set, [*script, *argv[1:], AS_WORKER])
        context.run(super().run_from_argv, argv)

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("name", metavar="COMMAND", choices=list(COMMANDS))
        parser.add_argument("arguments", nargs=REMAINDER, help="Those of the command; see COMMAND --help.")

    def check(self, *arguments: Any, **options: Any) -> None:
        try:
            super().check(*arguments, **options)
        except SystemCheckError as error:
            error.returncode = EXIT_ERROR
            raise

    def handle(self, *_: object, name: str, arguments: Sequence[str], **options: object) -> None:
        os.environ["PYTHONPATH"] = os.pathsep.join(_folders_of_the_project())  # for the workers
        program = typer.main.get_command(command(name))
        _fill_in_application(program)
        try:
            program(_without_options_of_django(arguments), prog_name=f"manage.py reliamq {name}")
        except SystemExit as end:
            if end.code:  # after a success, whoever uses `call_command` goes on
                raise


def _own_script(argv: Sequence[str]) -> list[str] | None:
    """Return the arguments that make Python run this process's script again, so that workers get the same setup.

    Returns None if the script has not taken `argv` from its command line, because it would not become a worker.
    """
    arguments = list(argv[1:])
    if sys.orig_argv[-len(arguments) :] != arguments or WORKER_NUMBER in os.environ:
        return None

    main = sys.modules["__main__"]
    if main.__spec__ is not None:
        return None if main.__spec__.name == "__main__" else ["-m", main.__spec__.name]
    script = getattr(main, "__file__", None)
    return None if script is None else [script]


def _run_worker(arguments: Sequence[str]) -> None:
    from reliamq.cli import worker_process

    program = typer.Typer(add_completion=False)
    program.command()(worker_process.main)
    program(arguments)


def _fill_in_application(program: Any) -> None:
    """Replace the parameter `MODULE:APP` of a command, and of the commands below it, by the project's application."""
    for parameter in [one for one in program.params if "MODULE:APP" in (one.metavar or "")]:
        program.params.remove(parameter)
        program.callback = partial(program.callback, **{parameter.name: APPLICATION})
    for below in getattr(program, "commands", {}).values():
        _fill_in_application(below)


def _without_options_of_django(arguments: Sequence[str]) -> list[str]:
    """Leave out the options that `manage.py` has applied already, wherever they stand."""
    parser = ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--settings")
    parser.add_argument("--pythonpath")
    parser.add_argument("--configuration")  # of django-configurations
    return parser.parse_known_args(arguments)[1]


def _folders_of_the_project() -> list[str]:
    """Return the folders in `sys.path` that are not Python's own, such as the folder of `manage.py`."""
    paths = sysconfig.get_paths()
    of_python = tuple(paths[name] for name in ("stdlib", "platstdlib", "purelib", "platlib"))
    return [os.path.abspath(one) for one in sys.path if os.path.isdir(one) and not one.startswith(of_python)]
