"""A decorator for the small classes whose objects are made for every message, such as `reliamq.spi.Message`.

Type checkers treat the objects as frozen; at run time nothing stops a change.  With `frozen=True` making a message
would take 2.2 µs instead of 0.5, and publishing one takes 20 µs in all.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeVar, dataclass_transform

__all__ = ["value"]

T = TypeVar("T")


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def value(cls: type[T]) -> type[T]:
    """Make a class a dataclass with slots, which type checkers treat as frozen.  Equal fields mean equal objects."""
    return dataclass(slots=True, unsafe_hash=True)(cls)
