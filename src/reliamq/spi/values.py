"""A decorator for the small classes that are instantiated for every message, such as `reliamq.spi.Message`.

Type checkers treat the instances as frozen, but nothing enforces that at run time. With `frozen=True`, creating a
message would take 2.2 µs instead of 0.5, out of 20 µs for publishing it.

The API reference does not recognize these classes as dataclasses, so list their fields under `Attributes:`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import dataclass_transform

__all__ = ["value"]


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def value[T](cls: type[T]) -> type[T]:
    """Turn a class into a dataclass with slots that compares by value, and that type checkers treat as frozen."""
    return dataclass(slots=True, unsafe_hash=True)(cls)
