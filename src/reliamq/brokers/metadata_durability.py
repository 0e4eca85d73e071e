"""Passes an application's durability to a backend whose metadata belongs to no topic, and so has none declared."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, runtime_checkable

from reliamq.spi import Durability

__all__ = ["HasMetadataDurability"]


@runtime_checkable
class HasMetadataDurability(Protocol):
    """A backend that decides for each write how durable it must be.

    Attributes:
        metadata_durability: Returns the highest durability for which a write of the metadata or the identity waits.
    """

    metadata_durability: Callable[[], Durability]
