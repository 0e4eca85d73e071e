"""`manage.py reliamq COMMAND`: runs a command of the `reliamq` CLI with the project's application."""

from __future__ import annotations

import os
import sys
import sysconfig
from argparse import REMAINDER, ArgumentParser, RawDescriptionHelpFormatter
from collections.abc import Sequence
from contextvars import copy_context
from functools import partial
from importlib import import_module
from typing import Any

import typer.main
from django.core.management.base import BaseCommand, DjangoHelpFormatter, SystemCheckError

from reliamq.cli.commands import COMMANDS, command
from reliamq.cli.output.terminal import EXIT_ERROR
from reliamq.cli.processes.supervisor import worker_program
from reliamq.cli.target import APP_METAVAR
from reliamq.spi import WORKER_NUMBER

__all__ = ["Command"]

APPLICATION = "reliamq.django.entry:app"
AS_WORKER = "--as-worker"
"""Makes `manage.py reliamq run` or `dev` act as a worker process. The worker's arguments follow this flag."""


class _HelpFormatter(DjangoHelpFormatter, RawDescriptionHelpFormatter):
    """Preserves the line breaks in the list of commands."""


class Command(BaseCommand):
    """Passes its arguments to the `reliamq` CLI, which also sets the exit code and handles signals."""

    help = "\n".join(["Run a reliamq command:", *(f"  {name:14}{summary}" for name, (_, summary) in COMMANDS.items())])
    requires_system_checks = ("reliamq",)

    def create_parser(self, prog_name: str, subcommand: str, **options: Any) -> Any:
        # django-configurations replaces the inherited method with one that takes no options
        parser = super().create_parser(prog_name, subcommand, **options)
        parser.formatter_class = _HelpFormatter
        return parser

    def run_from_argv(self, argv: list[str]) -> None:
        if AS_WORKER in argv:
            name = self.create_parser(*argv[:2]).parse_args(argv[2:]).name
            _run_worker(name, argv[argv.index(AS_WORKER) + 1 :])
            return

        context = copy_context()
        if (script := _script_arguments(argv)) is not None:
            context.run(worker_program.set, [*script, *argv[1:], AS_WORKER])
        context.run(super().run_from_argv, argv)

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("name", metavar="COMMAND", choices=list(COMMANDS))
        parser.add_argument("arguments", nargs=REMAINDER, help="The command's arguments; see COMMAND --help.")

    def check(self, *arguments: Any, **options: Any) -> None:
        try:
            super().check(*arguments, **options)
        except SystemCheckError as error:
            error.returncode = EXIT_ERROR
            raise

    def handle(self, *_: object, name: str, arguments: Sequence[str], **options: object) -> None:
        os.environ["PYTHONPATH"] = os.pathsep.join(_project_paths())  # for worker processes
        program = typer.main.get_command(command(name))
        _bind_application(program)

        try:
            program(_strip_django_options(arguments), prog_name=f"manage.py reliamq {name}")
        except SystemExit as error:
            if error.code:  # on success, return normally to a caller of `call_command`
                raise


def _script_arguments(argv: Sequence[str]) -> list[str] | None:
    """Return the arguments that make Python run this process's script again, so that workers get the same setup.

    Returns None if `argv` did not come from the script's command line, because a rerun would not start a worker.
    """
    arguments = list(argv[1:])
    if sys.orig_argv[-len(arguments) :] != arguments or WORKER_NUMBER in os.environ:
        return None

    main = sys.modules["__main__"]
    if main.__spec__ is not None:
        return None if main.__spec__.name == "__main__" else ["-m", main.__spec__.name]
    script = getattr(main, "__file__", None)
    return None if script is None else [script]


def _run_worker(name: str, arguments: Sequence[str]) -> None:
    module = import_module("reliamq.cli.dev.process" if name == "dev" else "reliamq.cli.worker_process")

    program = typer.Typer(add_completion=False)
    program.command()(module.main)
    program(arguments)


def _bind_application(program: Any) -> None:
    """Remove the `MODULE:APP` parameter from a command and its subcommands, and pass the project's application."""
    for parameter in list(program.params):
        if APP_METAVAR in (parameter.metavar or ""):
            program.params.remove(parameter)
            program.callback = partial(program.callback, **{parameter.name: APPLICATION})

    for subcommand in getattr(program, "commands", {}).values():
        _bind_application(subcommand)


def _strip_django_options(arguments: Sequence[str]) -> list[str]:
    """Remove the options that `manage.py` has already applied, at any position."""
    parser = ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--settings")
    parser.add_argument("--pythonpath")
    parser.add_argument("--configuration")  # from django-configurations
    return parser.parse_known_args(arguments)[1]


def _project_paths() -> list[str]:
    """Return the directories in `sys.path` outside of the Python installation, such as that of `manage.py`."""
    paths = sysconfig.get_paths()
    python_paths = tuple(paths[name] for name in ("stdlib", "platstdlib", "purelib", "platlib"))
    return [os.path.abspath(path) for path in sys.path if os.path.isdir(path) and not path.startswith(python_paths)]
