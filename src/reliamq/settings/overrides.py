"""Finds the variables that have no effect, because code gives their settings other values."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from enum import Enum
from typing import Any, NamedTuple

from pydantic import BaseModel, TypeAdapter

__all__ = ["find_overridden", "record_variables", "recording_variables"]

SettingPath = tuple[str, ...]


class Variable(NamedTuple):
    source: str
    value: object


_recorded: ContextVar[dict[SettingPath, Variable]] = ContextVar("recorded")


@contextmanager
def recording_variables() -> Iterator[Mapping[SettingPath, Variable]]:
    """Collect the variables that the block reads. pydantic does not say which source a value came from."""
    token = _recorded.set({})
    try:
        yield _recorded.get()
    finally:
        _recorded.reset(token)


def record_variables(source: str, values: Mapping[str, Any], section: SettingPath = ()) -> None:
    """Record the values of a source, unless one with higher precedence has set them."""
    for name, value in values.items():
        if isinstance(value, Mapping):
            record_variables(source, value, (*section, name))
        else:
            _recorded.get({}).setdefault((*section, name), Variable(source, value))


def find_overridden(
    settings: BaseModel, arguments: Mapping[str, Any], variables: Mapping[SettingPath, Variable]
) -> Iterator[tuple[SettingPath, str]]:
    """Yield the setting and the source of each variable that the arguments of `settings` have overridden."""
    for path, variable in variables.items():
        if _is_replaced(arguments, path, variable.value) and not _has_value(settings, path, variable.value):
            yield path, variable.source


def _is_replaced(argument: object, path: SettingPath, value: object) -> bool:
    for name in path:
        if not isinstance(argument, Mapping):  # a section object is not merged with variables
            return True
        if name not in argument:
            return False
        argument = argument[name]
    return argument != value


def _has_value(section: Any, path: SettingPath, value: object) -> bool:
    """Return whether a setting equals the value of its variable, which may spell it differently."""
    actual = dict(section).get(path[0]) if isinstance(section, BaseModel | Mapping) else None
    if len(path) > 1:
        return _has_value(actual, path[1:], value)

    text = str(value).strip()
    if isinstance(actual, Enum):
        return text.upper() == actual.name
    if text == str(actual):
        return True

    field = type(section).model_fields.get(path[0]) if isinstance(section, BaseModel) else None
    try:
        annotation = type(actual) if field is None else field.rebuild_annotation()
        return bool(TypeAdapter(annotation).validate_python(value) == actual)
    except Exception:  # it is reported as another value; a variable without effect must not prevent startup
        return False
