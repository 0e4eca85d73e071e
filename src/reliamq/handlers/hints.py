"""Takes type hints apart, and names them in errors."""

from __future__ import annotations

import typing
from collections.abc import Sequence
from types import NoneType, UnionType
from typing import Annotated, Any

__all__ = ["item_of", "members_of", "name_of", "without_aliases"]


def without_aliases(hint: Any) -> Any:
    """Return the hint that a `type` statement or `Annotated` stands for. Evaluating an alias may raise anything."""
    if typing.get_origin(hint) is Annotated:
        return without_aliases(typing.get_args(hint)[0])
    if type(hint).__name__ == "TypeAliasType":  # typing_extensions may backport the class from a later Python
        return without_aliases(hint.__value__)
    return hint


def item_of(hint: Any) -> Any:
    """Return the `X` of `list[X]` or `Sequence[X]`, or None for any other hint."""
    arguments = typing.get_args(hint)
    return arguments[0] if typing.get_origin(hint) in (list, Sequence) and len(arguments) == 1 else None


def members_of(hint: Any) -> Sequence[Any]:
    """Return the members of a union and of the unions in it. Any other hint is its own only member."""
    hint = without_aliases(hint)
    if typing.get_origin(hint) not in (typing.Union, UnionType):
        return [hint]
    return [member for argument in typing.get_args(hint) for member in members_of(argument)]


def name_of(hint: Any) -> str:
    """Return a type hint as it is written, without the names of modules."""
    if hint is NoneType:
        return "None"

    arguments = [name_of(argument) for argument in typing.get_args(hint)]
    if typing.get_origin(hint) in (typing.Union, UnionType):
        return " | ".join(arguments)

    name = getattr(hint, "__name__", str(hint))
    return f"{name}[{', '.join(arguments)}]" if arguments else name
