"""Chooses the JSON serializer for a model class."""

from __future__ import annotations

from pydantic import BaseModel

from reliamq.spi import ConfigurationError
from reliamq.topics.json.dataclass_serializer import DataclassSerializer
from reliamq.topics.json.model_serializer import JsonSerializer
from reliamq.topics.json.verified_serializer import VerifiedSerializer
from reliamq.topics.models.classes import is_struct

__all__ = ["DefaultSerializer", "create_default_serializer"]

type DefaultSerializer = JsonSerializer | VerifiedSerializer


def create_default_serializer(topic: str, model: type, *, has_serializer: bool) -> DefaultSerializer | None:
    """Return the JSON serializer, or None for a class whose fields only the topic's own serializer has to support.

    Raises:
        ConfigurationError: A dataclass or a struct cannot be converted to JSON and back.
    """
    if issubclass(model, BaseModel):
        return JsonSerializer(model, checks_unions=True)
    if has_serializer:
        return None

    try:
        if is_struct(model):
            from reliamq.topics.json.struct_serializer import StructSerializer

            return StructSerializer(model)
        return DataclassSerializer(model)
    except NameError as error:
        raise ConfigurationError(
            f"topic '{topic}': an annotation in {model.__name__} refers to '{error.name}', which is not defined; "
            "define or import it at module level, outside of TYPE_CHECKING, before the topic is declared"
        ) from error
    except TypeError as error:
        advice = "needs a change to its fields, or a custom serializer"
        raise ConfigurationError(f"topic '{topic}': {model.__name__} {advice}: {error}") from error
