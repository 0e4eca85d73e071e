"""Decides, without calling it, whether a key function gives a message the same key in every process."""

from __future__ import annotations

import dis
from collections.abc import Collection
from functools import cached_property
from operator import attrgetter
from types import CodeType, FunctionType
from typing import Any

from reliamq.topics.topic import Topic

__all__ = ["has_reproducible_key"]

PURE_BUILTINS = frozenset({"abs", "bytes", "int", "isinstance", "len", "max", "min", "sorted", "str"})


def has_reproducible_key(topic: Topic[Any]) -> bool:
    """Return whether a topic's key function visibly reads nothing but the fields in a message's body.

    Any other function may use a context variable, the time or a counter, so that its results cannot be compared.
    """
    models = [each.model for each in topic.reader.by_type.values()]
    names = _attributes_read_by(topic.key, {*PURE_BUILTINS, *(model.__name__ for model in models)})
    return names is not None and not any(_is_outside_body(model, name) for model in models for name in names)


def _attributes_read_by(key: object, allowed_globals: Collection[str]) -> Collection[str] | None:
    """Return None if the function may read more than attributes."""
    if isinstance(key, attrgetter):
        return ".".join(key.__reduce__()[1]).split(".")
    if not isinstance(key, FunctionType) or key.__closure__ or key.__defaults__ or key.__kwdefaults__:
        return None

    for instruction in dis.get_instructions(key):
        is_global = instruction.opname in ("LOAD_GLOBAL", "IMPORT_NAME")
        if isinstance(instruction.argval, CodeType) or (is_global and instruction.argval not in allowed_globals):
            return None
    return key.__code__.co_names


def _is_outside_body(model: type[Any], name: str) -> bool:
    return name.startswith("_") or isinstance(getattr(model, name, None), property | cached_property | FunctionType)
