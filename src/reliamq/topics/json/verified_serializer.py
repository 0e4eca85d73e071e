"""JSON for classes that do not validate their fields. Every body is read back before it is published."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

from reliamq.spi.messages import JSON
from reliamq.topics.json.changes import first_change
from reliamq.topics.json.model_serializer import NO_NAN, check_limits
from reliamq.topics.models.round_trip import is_non_finite, values_in

__all__ = ["VerifiedSerializer", "as_null"]


def as_null(value: object) -> None:
    """Stand in for a value that JSON cannot represent, so that reading the body back finds its field."""


class VerifiedSerializer(ABC):
    """Converts instances of one class to JSON and back."""

    content_type = JSON
    writes_aliases = False

    def serialize(self, model: object) -> bytes:
        """Return JSON from which `deserialize` restores every value.

        Raises:
            ValueError: A field is invalid, or would not survive a round trip. The error names it.
        """
        try:
            body = self._dump(model)
            check_limits(body)
            change = first_change(model, self._read_back(body, model))
        except ValueError:
            raise
        except RecursionError:
            raise ValueError("it contains itself, or is nested too deeply") from None
        except Exception as error:  # `__post_init__` may raise anything, and would do so in each consumer
            raise ValueError(f"it cannot be written and read back: {type(error).__name__}: {error}") from error

        if change is not None:
            field = ".".join(map(str, change.path)) or "(whole body)"
            raise ValueError(f"field '{field}' would not arrive unchanged: {change.reason}")
        return body

    def _read_back(self, body: bytes, model: object) -> object:
        try:
            return self.deserialize(body)
        except ValueError as error:
            hint = f" ({NO_NAN})" if any(map(is_non_finite, values_in(model))) else ""
            raise ValueError(f"{error}{hint}") from None  # the library's own error quotes the value

    @abstractmethod
    def deserialize(self, body: bytes) -> Any:
        """Read an instance from JSON, or raise a ValueError that names the first invalid field."""

    @abstractmethod
    def dump_without_defaults(self, model: object) -> bytes:
        """Return unverified JSON with the fields that differ from their defaults, or raise ValueError."""

    @abstractmethod
    def _dump(self, model: object) -> bytes: ...
