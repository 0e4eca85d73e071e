"""Compares a dataclass or a struct with the result of its round trip, value by value and class by class.

`==` is not enough. A class may leave fields out of it or not define it, and `0.5 == Decimal("0.5")`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Set as AbstractSet
from datetime import datetime, time
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID

from pydantic import BaseModel

from reliamq.topics.json.model_serializer import NO_NAN
from reliamq.topics.models.classes import field_names_of, sequence_fields_of
from reliamq.topics.models.round_trip import is_equal, is_non_finite

__all__ = ["SCALARS", "Change", "first_change"]

SCALARS = frozenset({type(None), bool, int, float, str, bytes, Decimal, UUID})
MISSING = object()
OTHER_VALUE = "it would be read with another value; check __post_init__, validators, init=False and secrets"
NOT_WRITTEN = "it is not in the body; declare it as a field that __init__ takes"
OTHER_KEYS = "its keys or items would be read differently; declare their exact types"


class Change(NamedTuple):
    """A difference. Neither attribute quotes a value or the key of a dict."""

    reason: str
    path: tuple[object, ...] = ()


def first_change(sent: Any, received: Any) -> Change | None:
    """Return the first difference that a handler could notice, or None."""
    cls: type = type(sent)
    if sent is received or (cls is type(received) and cls in SCALARS and is_equal(sent, received)):
        return None

    if cls is not type(received) and not _may_stand_for(sent, received):
        return Change(_describe_classes(sent, received))

    names = field_names_of(cls)
    if names is not None:
        return _first_of(_field_of(sent, received, name) for name in (*names, *_undeclared_names(sent, names)))

    if isinstance(sent, Mapping | AbstractSet):
        return _compare_keyed(sent, received)
    if isinstance(sent, list | tuple | deque) and len(sent) == len(received):
        return _first_of(zip(range(len(sent)), sent, received, strict=True))
    return _compare_scalars(sent, received)


def _field_of(sent: object, received: object, name: str) -> tuple[str, object, object]:
    """Return a field's name and its two values. A tuple may arrive as a list if the field is a `Sequence`."""
    cls: type = type(sent)
    written = getattr(sent, name, MISSING)
    read = getattr(received, name, MISSING)
    if type(written) is tuple and type(read) is list and name in sequence_fields_of(cls):
        return name, list(written), read
    return name, written, read


def _first_of(parts: Iterable[tuple[object, object, object]]) -> Change | None:
    for name, sent, received in parts:
        if change := first_change(sent, received):
            return Change(change.reason, (name, *change.path))
    return None


def _may_stand_for(sent: object, received: object) -> bool:
    """Return whether a value may arrive as an equal one of another class, such as a `defaultdict` as a `dict`."""
    cls: type = type(sent)
    if isinstance(received, BaseModel):
        return cls is received.__pydantic_generic_metadata__["origin"]
    if cls is int:
        return isinstance(received, float | Decimal)
    if cls is bool or received is MISSING or field_names_of(cls) is not None:
        return False
    return isinstance(sent, type(received))


def _describe_classes(sent: object, received: object) -> str:
    if sent is MISSING or received is MISSING:
        return NOT_WRITTEN
    if is_non_finite(sent):
        return NO_NAN

    change = f"{type(sent).__name__} would be read as {type(received).__name__}"
    return f"{change}; pass the declared type, or declare this one in place of Any, a base class or an ambiguous union"


def _undeclared_names(value: object, declared: tuple[str, ...]) -> list[str]:
    """Return the public attributes that are not fields, except those of descriptors such as `cached_property`."""
    attributes = value.model_extra if isinstance(value, BaseModel) else getattr(value, "__dict__", None)
    return [
        name
        for name in attributes or ()
        if name not in declared and not name.startswith("_") and not hasattr(getattr(type(value), name, 0), "__get__")
    ]


def _compare_keyed(sent: Mapping[Any, Any] | AbstractSet[Any], received: Any) -> Change | None:
    keys = {key: key for key in received}
    if len(sent) != len(keys) or any(first_change(key, keys.get(key, MISSING)) for key in sent):
        return Change(OTHER_KEYS)
    return _first_of(("*", sent[key], received[key]) for key in sent) if isinstance(sent, Mapping) else None


def _compare_scalars(sent: object, received: Any) -> Change | None:
    if isinstance(sent, datetime | time):  # in the hour that daylight saving time repeats, zones never compare equal
        has_lost_zone = sent.tzinfo is not None and getattr(received, "tzinfo", None) is None
        is_same = sent.isoformat() == received.isoformat() and not has_lost_zone
    else:
        is_same = is_equal(sent, received)
    return None if is_same else Change(NO_NAN if is_non_finite(sent) else OTHER_VALUE)
