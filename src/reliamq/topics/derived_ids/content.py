"""Describes the content of a message in a form that a second run of its handler reproduces."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator, Set as AbstractSet
from datetime import UTC, datetime
from typing import Any

from pydantic_core import from_json

__all__ = ["content_of", "listed_strings", "values_in"]

PRECISE_TIME = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d\.\d{6}(Z|[+-]\d\d:\d\d)?")


def values_in(body: bytes | str) -> AbstractSet[tuple[str, str]]:
    """Return each scalar in a JSON body as text, with the name of its field. Other formats have none."""
    return {(name, str(value)) for name, value, _ in _scalars(_parse(body))}


def listed_strings(body: bytes) -> AbstractSet[str]:
    """Return the strings within the arrays of a JSON body."""
    if b"[" not in body:
        return frozenset()
    return {value for _, value, is_listed in _scalars(_parse(body)) if is_listed and isinstance(value, str)}


def content_of(body: bytes, started_at: float) -> bytes:
    """Return a body without the clock readings that were taken since the Unix time `started_at`."""
    now = time.time()

    def without_readings(members: list[tuple[str, Any]]) -> dict[str, Any]:
        return {name: value for name, value in members if not _is_between(value, started_at, now)}

    try:
        # Numbers stay text, because a float would round two amounts to one
        parsed = json.loads(body, object_pairs_hook=without_readings, parse_float=str)
    except ValueError, RecursionError:  # another format
        return body
    return json.dumps(parsed, sort_keys=True).encode()


def _is_between(value: object, start: float, end: float) -> bool:
    if not isinstance(value, str):
        return False

    try:
        if PRECISE_TIME.fullmatch(value):
            moment = datetime.fromisoformat(value)
            readings = [moment.timestamp(), moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()]
        else:
            readings = [float(value)]
    except ValueError, OverflowError:  # not a time
        return False
    return any(start <= reading <= end for reading in readings)


def _parse(body: bytes | str) -> object:
    try:
        return from_json(body)
    except ValueError:  # another format
        return {}


def _scalars(value: object, name: str = "", is_listed: bool = False) -> Iterator[tuple[str, object, bool]]:
    if isinstance(value, dict):
        for field, member in value.items():
            yield from _scalars(member, field, is_listed)
    elif isinstance(value, list):
        for element in value:
            yield from _scalars(element, name, True)
    else:
        yield name, value, is_listed
