"""JSON parsing and serialization that preserve the digits of numbers."""

from __future__ import annotations

import json
import re
from decimal import Decimal, InvalidOperation
from typing import Any

from pydantic_core import from_json, to_json

__all__ = ["ExactFloat", "dump_exact", "load_exact", "may_contain_floats", "parse_float"]

may_contain_floats = re.compile(rb"[.eE][-+]?\d+(?![^\s,\]}])").search
"""Finds the end of a number with a fraction or an exponent. Text inside a string can match, too."""


class ExactFloat(float):
    """A float that remembers its JSON literal, so that `Decimal(str(number))` has all the digits."""

    __slots__ = ("literal",)

    def __init__(self, literal: str | float) -> None:
        self.literal = str(literal)

    def __repr__(self) -> str:
        return self.literal

    @property
    def rounded(self) -> Decimal:
        """The value that a conversion through `float` yields."""
        return Decimal(repr(float(self)))

    @property
    def is_lossy(self) -> bool:
        """Whether a conversion through `float` changes the value, and not only its notation."""
        try:
            return Decimal(self.literal) != self.rounded
        except InvalidOperation:  # the exponent is out of range even for Decimal
            return True


def parse_float(literal: str) -> float:
    """Convert a JSON literal to a plain float, or to an `ExactFloat` if a float would be written differently."""
    number = float(literal)
    return number if repr(number) == literal else ExactFloat(literal)


def load_exact(text: bytes) -> Any:
    """Parse UTF-8 JSON so that `dump_exact` writes the same numbers.

    Raises:
        ValueError: pydantic's parser, which is stricter than the standard library's, rejects the text.
    """
    document = from_json(text)
    return json.loads(text, parse_float=parse_float) if may_contain_floats(text) else document


def dump_exact(value: object) -> bytes:
    """Serialize a value as pydantic does, but write each `ExactFloat` as its original literal."""
    text = to_json(value)
    return _dump(value) if may_contain_floats(text) or b"Infinity" in text else text


def _dump(value: object) -> bytes:
    if isinstance(value, ExactFloat):
        return value.literal.encode()

    if isinstance(value, dict):
        return b"{%b}" % b",".join([b"%b:%b" % (_dump_key(key), _dump(item)) for key, item in value.items()])

    if isinstance(value, list | tuple | set | frozenset):
        return b"[%b]" % b",".join([_dump(item) for item in value])

    return to_json(value)


def _dump_key(key: object) -> bytes:
    if isinstance(key, str):
        return to_json(key)
    return to_json({key: None}).removeprefix(b"{").removesuffix(b":null}")
