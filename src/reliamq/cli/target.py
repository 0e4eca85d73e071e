"""Decides which application a command acts on.

The application is the first positional argument, or the value of `--app` if the command has that option. If the command
line names none, it is the setting `app`. Message ids and names can contain a colon too, so a colon decides nothing:

- If a command takes a fixed number of arguments, one additional argument is the application.
- If a command takes a list of message ids, `_starts_with_application` decides, and refuses an ambiguous case.

A command declares a parameter of type `arguments.Target` or `arguments.App`, and receives the result in it.
Only Typer is imported at the top, so that `--help` is fast.
"""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterator, Sequence
from copy import copy
from importlib.machinery import PathFinder
from importlib.util import find_spec
from typing import Annotated, Any

import typer
from typer.core import TyperCommand

__all__ = ["APP_METAVAR", "TARGET_HELP", "ApplicationCommand", "configured_target", "with_target"]

APP_METAVAR = "MODULE:APP"
TARGET_HELP = "The application, such as shop:app. Default: the setting 'app'."
SETTING_ADVICE = 'set app = "shop:app" in reliamq.toml, or set RELIAMQ_APP'
UNNAMED = "\0"
"""Takes the place of the application until the settings are read. No real argument can contain this character."""


class ApplicationCommand(TyperCommand):
    """A command that accepts its application in every form. Without a `MODULE:APP` parameter, it is a plain command."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Move the application to where the command declares it, and parse the arguments. No settings are read."""
        parameter = self._application_parameter()
        if parameter is None or ctx.resilient_parsing:  # the latter is shell completion
            return super().parse_args(ctx, args)

        positions = list(self._argument_positions(args))
        is_named = not self._takes_ids() and len(positions) > len(self._other_arguments())
        if parameter.param_type_name == "argument":
            return super().parse_args(ctx, args if is_named else [UNNAMED, *args])

        args = list(args)
        named = args.pop(positions[0]) if is_named else UNNAMED
        remaining = super().parse_args(ctx, ["--app", named, *args])  # a later --app overrides this one
        if is_named:
            _check_agreement(ctx, named, ctx.params[parameter.name])
        return remaining

    def invoke(self, ctx: Any) -> Any:
        """Determine the application if parsing has not, and run the command."""
        parameter = self._application_parameter()
        if parameter is not None:
            target = ctx.params[parameter.name]
            if self._takes_ids():
                ctx.params[parameter.name] = self._target_before_ids(ctx, target)
            elif target == UNNAMED:
                ctx.params[parameter.name] = self._default_target(ctx)
        return super().invoke(ctx)

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the parts of the usage line, with the application as an optional first argument."""
        pieces = ["[OPTIONS]"]
        if self._application_parameter() is not None:
            pieces.append(f"[{APP_METAVAR}]")
        return pieces + [_usage_of(argument) for argument in self._other_arguments()]

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """List the parameters in the help, with the application as an optional first argument."""
        shown = copy(self)
        parameter = self._application_parameter()
        if parameter is not None:
            others = [other for other in self.params if other is not parameter]
            shown.params = [*_documented_parameters(with_option=parameter.param_type_name == "option"), *others]
        TyperCommand.format_options(shown, ctx, formatter)

    def _application_parameter(self) -> Any:
        """Return the parameter that receives the application, or None if the command does not require one."""
        for parameter in self.params:
            if parameter.metavar == APP_METAVAR and parameter.required:
                return parameter
        return None

    def _parameters_of_type(self, type_name: str) -> list[Any]:
        return [parameter for parameter in self.params if parameter.param_type_name == type_name]

    def _other_arguments(self) -> list[Any]:
        application = self._application_parameter()
        return [argument for argument in self._parameters_of_type("argument") if argument is not application]

    def _takes_ids(self) -> bool:
        return any(argument.nargs == -1 for argument in self._other_arguments())

    def _argument_positions(self, args: Sequence[str]) -> Iterator[int]:
        """Yield the indexes of the positional arguments: all that are neither an option nor an option's value."""
        options = self._parameters_of_type("option")
        with_value = {name for option in options if not option.is_flag for name in option.opts}

        words = enumerate(args)
        for index, word in words:
            if word == "--":
                yield from range(index + 1, len(args))
                return
            if word in with_value:
                next(words, None)
            elif word == "-" or not word.startswith("-"):
                yield index

    def _default_target(self, ctx: Any) -> str:
        """Return the setting `app`, for a command line with no additional argument."""
        from reliamq.settings.app_path import is_app_path

        configured = configured_target()
        for argument in self._other_arguments()[:1]:
            value = ctx.params[argument.name]
            if value == configured or (configured is None and is_app_path(value)):
                ctx.fail(f"expected {APP_METAVAR} and {_usage_of(argument)}, but the only argument is {value!r}")
        return _require(ctx, configured)

    def _target_before_ids(self, ctx: Any, option: str) -> str:
        """Return the application of a command that takes message ids, and remove it from the ids if it is the first."""
        from reliamq.settings.app_path import is_app_path

        (argument,) = self._other_arguments()
        first, *rest = ctx.params[argument.name] or [""]

        if ctx.params.get("select_all") and is_app_path(first):  # --all excludes message ids
            if option != UNNAMED:
                _check_agreement(ctx, first, option)
        elif option != UNNAMED:
            return option
        elif not _starts_with_application(ctx, first, configured := configured_target()):
            return _require(ctx, configured)

        ctx.params[argument.name] = rest
        return str(first)


def configured_target() -> str | None:
    """Return the setting `app`. Exit with code 2 if the settings are invalid."""
    from reliamq.cli.output.terminal import fail
    from reliamq.settings import load_settings
    from reliamq.spi import ConfigurationError

    try:
        return load_settings().app
    except ConfigurationError as error:
        fail(str(error))


def with_target(target: str, command: str) -> str:
    """Return a `reliamq` command line without positional arguments, as it must be typed for an application."""
    if target.startswith("reliamq.django."):
        return f"python manage.py {command}"
    return command.replace(" --", f" {shlex.quote(target)} --", 1)


def _starts_with_application(ctx: Any, first: str, configured: str | None) -> bool:
    """Return whether the first argument is the application rather than a message id. Exit if it can be either.

    A misspelled application counts as an id. That is safe, because a command does nothing unless all its ids exist.
    """
    from reliamq.settings.app_path import is_app_path

    if not is_app_path(first):
        return False
    if configured in (None, first):
        return True

    if _module_exists(first):
        ctx.fail(
            f"{first!r} can be an application or a message id, because the setting 'app' is {configured}; "
            f"if it is the application, write --app {first}, and if it is an id, add --app {configured}"
        )
    return False


def _module_exists(target: str) -> bool:
    """Return whether the top-level module of `target` exists. It is not imported, because `target` may be an id."""
    name = target.partition(":")[0].partition(".")[0]
    if name in sys.stdlib_module_names:  # such as the id email:welcome
        return False
    return name in sys.modules or (PathFinder.find_spec(name, [""]) or find_spec(name)) is not None


def _check_agreement(ctx: Any, argument: str, option: str) -> None:
    if argument != option:
        ctx.fail(f"the application is given twice, as the argument {argument!r} and as --app {option!r}; remove one")


def _require(ctx: Any, configured: str | None) -> str:
    if configured is None:
        ctx.fail(f"no application is given; pass {APP_METAVAR} as the first argument, {SETTING_ADVICE}")
    return str(configured)


def _usage_of(argument: Any) -> str:
    name = str(argument.metavar or argument.name.upper())
    if not argument.required:
        name = f"[{name}]"
    return f"{name}..." if argument.nargs == -1 else name


def _documented_parameters(*, with_option: bool) -> list[Any]:
    """Return the argument `MODULE:APP` and the option `--app` as the help shows them: neither is required."""
    template = typer.Typer(add_completion=False)

    @template.command()
    def parameters(
        target: Annotated[str | None, typer.Argument(metavar=APP_METAVAR, help=TARGET_HELP)] = None,
        app: Annotated[
            str | None, typer.Option(metavar=APP_METAVAR, help="The application, instead of the first argument.")
        ] = None,
    ) -> None: ...

    argument, option = typer.main.get_command(template).params
    return [argument, option] if with_option else [argument]
