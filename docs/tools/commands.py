"""Lists the commands with their arguments and options, as `--help` describes them."""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Iterator
from enum import Enum, EnumType
from typing import Any, get_args, get_type_hints

import typer
from docs.tools.markup import table

from reliamq.cli.commands import COMMANDS, command

LINE_LENGTH = 100
OPTION = re.compile(r"(?<![\w`-])--[a-z][a-z-]*")


def render(_: str) -> str:
    """Return an overview, and a section for each command."""
    overview = [(f"[`reliamq {name}`](#reliamq-{name})", summary) for name, (_, summary) in COMMANDS.items()]

    blocks = [table(("Command", "Purpose"), overview)]
    for name in COMMANDS:
        blocks += _describe(typer.main.get_command(command(name)), f"reliamq {name}", level=2)
    return "\n\n".join(blocks)


def _describe(described: Any, path: str, level: int) -> Iterator[str]:
    yield f"{'#' * level} {path}"

    for paragraph in inspect.cleandoc(described.help or "").partition("\f")[0].split("\n\n"):
        if paragraph.startswith("\b"):  # preformatted
            yield f"```text\n{paragraph.removeprefix(chr(8)).strip(chr(10))}\n```"
        else:
            yield textwrap.fill(_as_markdown(paragraph), LINE_LENGTH, break_on_hyphens=False)

    if subcommands := getattr(described, "commands", None):
        for name, subcommand in subcommands.items():
            yield from _describe(subcommand, f"{path} {name}", level + 1)
        return

    parameters = [parameter for parameter in described.params if not parameter.hidden]
    own = [parameter for parameter in parameters if not _is_application(parameter)]  # the page explains that once

    usage = [path, "[MODULE:APP]"] if len(own) < len(parameters) else [path]
    usage += [_usage(parameter) for parameter in own if _is_argument(parameter)]
    if not all(map(_is_argument, own)):
        usage.append("[OPTIONS]")
    yield f"```text\n{' '.join(usage)}\n```"

    if own:
        hints = get_type_hints(inspect.unwrap(described.callback))
        rows = [(_name(parameter), _default(parameter), _description(parameter, hints)) for parameter in own]
        yield table(("Argument or option", "Default", "Description"), rows)


def _is_application(parameter: Any) -> bool:
    return "MODULE:APP" in (parameter.metavar or "")


def _is_argument(parameter: Any) -> bool:
    return parameter.param_type_name == "argument"


def _placeholder(parameter: Any) -> str:
    placeholder = parameter.metavar or parameter.name.upper().strip("_")
    return placeholder.strip("[].") if _is_argument(parameter) else placeholder


def _usage(argument: Any) -> str:
    text = _placeholder(argument) + ("..." if argument.nargs != 1 else "")
    return text if argument.required else f"[{text}]"


def _name(parameter: Any) -> str:
    if _is_argument(parameter):
        return f"`{_placeholder(parameter)}`"

    value = "" if parameter.is_flag else f" {_placeholder(parameter)}"
    return ", ".join(f"`{flag}{value}`" for flag in (*parameter.opts, *parameter.secondary_opts))


def _default(parameter: Any) -> str:
    default = parameter.default
    if parameter.required:
        return "required"
    if default is None or default is False or default in ("", (), []):
        return ""
    if default is True:
        return "on"
    return f"`{default.value if isinstance(default, Enum) else default}`"


def _description(parameter: Any, hints: dict[str, Any]) -> str:
    text = _as_markdown(parameter.help or "")

    hint = hints.get(parameter.name)
    for kind in (hint, *get_args(hint)):
        if isinstance(kind, EnumType):
            text += f" One of {', '.join(f'`{choice.value}`' for choice in kind)}."
    return text


def _as_markdown(help_text: str) -> str:
    return OPTION.sub(r"`\g<0>`", " ".join(help_text.split()))
