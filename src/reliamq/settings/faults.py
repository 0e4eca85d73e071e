"""Makes errors about settings: each says which setting is wrong, where its value came from, and what it must be.

The errors repeat no value that may hold a secret.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ValidationError

from reliamq.settings.durations import FORMS
from reliamq.settings.sources import nearest, unreadable, variable
from reliamq.spi import ConfigurationError

__all__ = ["ENVIRONMENT", "ENV_FILE", "PYPROJECT", "SETTINGS_FILE", "Origins", "clear_faults"]

SETTINGS_FILE = Path("reliamq.toml")
PYPROJECT = Path("pyproject.toml")
ENVIRONMENT, ENV_FILE = "the environment", ".env"
Origins = Callable[[], Sequence[tuple[str, Mapping[str, Any]]]]
"""Returns the values of each source, the strongest first.  It is called only when something is wrong."""

_reading: ContextVar[bool] = ContextVar("reading", default=False)
_SENTENCES = {
    "extra_forbidden": "is unknown",
    "bool": "must be true or false",
    "int": "must be a whole number",
    "time_delta": f"must be {FORMS}",
    "greater_than": "must be more than {gt}",
    "greater_than_equal": "must be at least {ge}",
    "less_than": "must be less than {lt}",
    "less_than_equal": "must be at most {le}",
    "string": "must be text",
    "model": "is a section, with fields of its own",
    "dict": "is a section, with fields of its own",
    "value_error": "{error}",
}


@contextmanager
def clear_faults(model: type[BaseModel], origins: Origins) -> Iterator[None]:
    """Raise one ConfigurationError for all wrong settings that the `with` block reads.

    model: the class of the settings.  origins: returns each source of settings, such as a file, with its values.
    """
    if _reading.get():  # this is a section inside other settings, whose error names these faults too
        yield
        return
    token = _reading.set(True)
    try:
        yield
    except ValidationError as error:
        faults = error.errors(include_url=False, include_input=False)
        raise ConfigurationError("; ".join(_sentence(model, one, origins) for one in faults)) from error
    except UnicodeDecodeError as error:  # only .env; for a TOML file its reader says it
        raise unreadable(ENV_FILE, error) from error
    except OSError as error:
        raise ConfigurationError(f"{error.filename}: {error.strerror}") from error
    except ValueError as error:  # pydantic-settings raises it for a variable that should be JSON
        raise ConfigurationError(f"settings: {error}") from error
    finally:
        _reading.reset(token)


def _sentence(model: type[BaseModel], fault: Any, origins: Origins) -> str:
    path = tuple(str(part) for part in fault["loc"])
    kind = fault["type"]
    text = _SENTENCES.get(kind) or _SENTENCES.get(kind.rpartition("_")[0]) or _SENTENCES.get(kind.partition("_")[0])
    said = fault["msg"] if text is None else text.format(**fault.get("ctx", {}))
    said = re.sub(r"\b(\d+)000 microseconds", r"\1 ms", said)  # how pydantic writes a bound of 100 ms
    if kind == "extra_forbidden":
        said += nearest(path[-1], _fields(model, path[:-1]))
    return f"setting {_place(path, origins)} {said}" if path else said


def _fields(model: type[BaseModel], path: tuple[str, ...]) -> Sequence[str]:
    """Return the names of the settings in a section of `model`.  path: the section, such as `("worker",)`."""
    for name in path:
        annotation = model.model_fields[name].annotation
        if not (isinstance(annotation, type) and issubclass(annotation, BaseModel)):
            return ()
        model = annotation
    return list(model.model_fields)


def _place(path: tuple[str, ...], origins: Origins) -> str:
    """Return a setting's name and the first of `origins` that has it.  path: such as `("worker", "lease")`."""
    dotted = f"'{'.'.join(path)}'"
    for where, values in origins():
        if _has(values, path):
            return f"{variable(*path) if where in (ENVIRONMENT, ENV_FILE) else dotted} in {where}"
    return dotted


def _has(values: Any, path: tuple[str, ...]) -> bool:
    for name in path:
        if not isinstance(values, Mapping) or name not in values:
            return False
        values = values[name]
    return True
