"""Translates validation errors into messages that name the setting, its source and the valid values.

The messages never quote a value that may contain a secret.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any, get_args, get_origin

from pydantic import BaseModel, ValidationError

from reliamq.settings.durations import FORMS
from reliamq.settings.entry_names import as_in_variable
from reliamq.settings.sources import decoding_error, is_model, suggest_name, suggest_option, variable_name
from reliamq.spi import ConfigurationError

__all__ = ["ENVIRONMENT", "ENV_FILE", "PYPROJECT", "SETTINGS_FILE", "Origins", "translate_errors"]

SETTINGS_FILE = Path("reliamq.toml")
PYPROJECT = Path("pyproject.toml")
ENVIRONMENT = "the environment"
ENV_FILE = ".env"

Origins = Callable[[], Sequence[tuple[str, Mapping[str, Any]]]]
"""Returns the name and values of each source, in order of precedence. It is called only to report an error."""

_reading: ContextVar[bool] = ContextVar("reading", default=False)
_MESSAGES = {
    "extra_forbidden": "is unknown",
    "bool": "must be true or false",
    "int": "must be a whole number",
    "time_delta": f"must be {FORMS}",
    "greater_than": "must be more than {gt}",
    "greater_than_equal": "must be at least {ge}",
    "less_than": "must be less than {lt}",
    "less_than_equal": "must be at most {le}",
    "literal": "must be {expected}",
    "string": "must be text",
    "model": "is a section, with fields of its own",
    "dict": "is a section, with fields of its own",
    "value_error": "{error}",
}


@contextmanager
def translate_errors(model: type[BaseModel], origins: Origins) -> Iterator[None]:
    """Raise a single `ConfigurationError` for all invalid settings that the `with` block reads.

    Args:
        model: The settings class.
        origins: Used to find the source of each invalid value.
    """
    if _reading.get():  # a nested section: the enclosing model reports its errors too
        yield
        return

    token = _reading.set(True)
    try:
        yield
    except ValidationError as error:
        details = error.errors(include_url=False, include_input=False)
        raise ConfigurationError("; ".join(_format_error(model, detail, origins) for detail in details)) from error
    except UnicodeDecodeError as error:  # only from .env; the TOML reader translates its own errors
        raise decoding_error(ENV_FILE, error) from error
    except OSError as error:
        raise ConfigurationError(f"{error.filename}: {error.strerror}") from error
    except ValueError as error:  # pydantic-settings raises it for a variable that should be JSON
        raise ConfigurationError(f"settings: {error}") from error
    finally:
        _reading.reset(token)


def _format_error(model: type[BaseModel], detail: Any, origins: Origins) -> str:
    path = tuple(str(part) for part in detail["loc"])
    kind = detail["type"]
    template = _MESSAGES.get(kind) or _MESSAGES.get(kind.rpartition("_")[0]) or _MESSAGES.get(kind.partition("_")[0])

    message = detail["msg"] if template is None else template.format(**detail.get("ctx", {}))
    message = re.sub(r"\b(\d+)000 microseconds", r"\1 ms", message)  # pydantic writes 100 ms in microseconds
    if kind == "extra_forbidden":
        message += suggest_option(".".join(path)) or suggest_name(path[-1], _fields(model, path[:-1]))

    return f"setting {_locate(path, origins)} {message}" if path else message


def _fields(model: type[BaseModel], path: tuple[str, ...]) -> Sequence[str]:
    """Return the names of the settings in the section at `path`, such as `("worker",)`."""
    section: object = model
    for name in path:
        if get_origin(section) is dict:
            section = get_args(section)[1]
        elif is_model(section):
            section = section.model_fields[name].annotation
    return list(section.model_fields) if is_model(section) else ()


def _locate(path: tuple[str, ...], origins: Origins) -> str:
    """Return the name of a setting as its source spells it, followed by the name of that source."""
    dotted = f"'{'.'.join(path)}'"
    respelled = (*map(as_in_variable, path[:-1]), path[-1])
    for source, values in origins():
        if _has(values, path):
            name = variable_name(*path) if source in (ENVIRONMENT, ENV_FILE) else dotted
            return f"{name} in {source}"
        if source in (ENVIRONMENT, ENV_FILE) and _has(values, respelled):
            return f"{variable_name(*respelled)} in {source}"
    return dotted


def _has(values: Any, path: tuple[str, ...]) -> bool:
    for name in path:
        if not isinstance(values, Mapping) or name not in values:
            return False
        values = values[name]
    return True
