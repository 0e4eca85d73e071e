"""Lets type checkers infer the union of a topic's models.

From `*models: type[M]`, mypy infers the common base class, and would accept any model for publishing. There is
therefore an overload for each number of models up to five. A single overload with optional parameters would suffice,
but pyright does not solve their type variables.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Literal, TypedDict
from uuid import UUID

from reliamq.spi import Durability, GroupSpec
from reliamq.topics.external import CloudEvents, Plain
from reliamq.topics.options import ClaimCheckOption, EncryptionOption, SerializerOption
from reliamq.topics.serializer import Serializer

__all__ = ["Key", "TopicOptions", "Unknown", "WithSource"]

type Key[A] = Callable[[A], str | bytes | int | UUID | None]
Unknown = Literal["wait", "give way", "pass"]


class TopicOptions(TypedDict, total=False):
    """The keyword arguments of `reliamq.Reliamq.topic` that do not depend on the models."""

    groups: Sequence[str | GroupSpec]
    durability: Durability | str | None
    retention: timedelta
    max_message_bytes: int
    external: CloudEvents | Plain | None
    unknown: Unknown
    broker: str | None
    partitions: int | None
    sensitive: bool
    serializer: SerializerOption | Serializer | None
    encryption: EncryptionOption | None
    claim_check: ClaimCheckOption | None
    foreign: CloudEvents | Plain | None


class WithSource(TopicOptions, total=False):
    """The keyword arguments of `reliamq.Topic` that do not depend on the models."""

    source: str | None
