"""Converts the state of a saga to and from JSON, across versions, without ever losing a field (G5)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from pydantic import BaseModel, ValidationError
from pydantic_core import from_json, to_json

from reliamq.sagas.comparison import changed_fields
from reliamq.spi.arguments import shown
from reliamq.topics.json.model_serializer import JsonSerializer

__all__ = [
    "MAX_STATE_BYTES",
    "NewerState",
    "Serialized",
    "StateCodec",
    "StateUpcast",
    "forbidden_field",
    "lost_fields",
    "serialize_checked",
]

MAX_STATE_BYTES = 1_048_576
StateUpcast = Callable[[dict[str, Any]], dict[str, Any]]


class NewerState(ValueError):
    """The state or a timeout was probably written by newer code. The text says so, and names the fix."""


class Serialized(NamedTuple):
    """A model as JSON, the model that this JSON is read as, and the paths of the fields in which the two differ."""

    body: bytes
    read_back: BaseModel
    changed_fields: list[str]


class StateCodec:
    """Reads and writes the state of one saga.

    Attributes:
        model: The class of the state.
        version: The version that is written.
        upcasts: The function that converts state to the next version, by the version that it takes.
    """

    def __init__(self, model: type[BaseModel], version: int) -> None:
        self.model = model
        self.version = version
        self.upcasts: dict[int, StateUpcast] = {}
        self._serializer = JsonSerializer(model)

    def dump(self, state: BaseModel, on_changed: Callable[[str], None] = lambda field: None) -> str:
        """Return JSON that `load_for_update` accepts. Call `on_changed` for each field that reads back differently.

        Raises:
            ValueError: The state is invalid or too large, or would lose data.
        """
        body, read_back, changed = serialize_checked(self._serializer, state, MAX_STATE_BYTES)
        if (field := self._lost_field(body, read_back)) is not None:
            raise ValueError(f"field '{field}' would be lost when it is read; does a validator rename or remove it?")

        for field in changed:
            on_changed(field)
        return body.decode()

    def load(self, text: str, version: int) -> BaseModel:
        """Return the state for reading only. Fields that the model does not know are ignored.

        Raises:
            NewerState: Its version is newer.
            ValueError: An upcast failed, or the state is invalid.
        """
        return self._serializer.deserialize(self._upcast(text, version))

    def load_for_update(self, text: str, version: int) -> BaseModel:
        """Return the state, if writing it back would lose nothing.

        Raises:
            NewerState: Its version is newer, or is the current one and it has a field that the model lacks.
            ValueError: An upcast failed or left an unknown field, or the state is invalid.
        """
        body = self._upcast(text, version)
        try:
            state = self._serializer.deserialize(body)
        except ValueError as error:
            if (field := forbidden_field(error)) is None:
                raise
            raise self._unknown_field(field, version) from None

        if (field := self._lost_field(body, state)) is not None:
            raise self._unknown_field(field, version)
        return state

    def _upcast(self, text: str, version: int) -> bytes:
        if version > self.version:
            raise NewerState(
                f"it has version {version}, but this code has version {self.version}; deploy the newer code"
            )

        body = text.encode()
        for old_version in sorted(number for number in self.upcasts if number >= version):
            try:
                fields = self.upcasts[old_version](from_json(body))
                if not isinstance(fields, dict):
                    raise TypeError(f"it must return a dict, not {shown(fields)}")
                body = to_json(fields)
            except Exception as error:  # raised by the user's function
                reason = f"{type(error).__name__}: {error}"
                raise ValueError(f"the upcast of version {old_version} failed: {reason}") from error
        return body

    def _lost_field(self, body: bytes, state: BaseModel) -> str | None:
        """Return the path of a field that `body` has, and that the state which was read from it would not write."""
        return next(map(".".join, lost_fields(body, self._serializer.serialize(state))), None)

    def _unknown_field(self, field: str, version: int) -> ValueError:
        problem = f"it has a field '{field}' that {self.model.__name__} lacks"
        if version < self.version:
            return ValueError(f"{problem}; rename or delete the field in an upcast of version {version} or later")
        return NewerState(
            f"{problem}; deploy the code that has the field, or raise the saga's version and delete it in an upcast"
        )


def serialize_checked(serializer: JsonSerializer, model: BaseModel, max_bytes: int) -> Serialized:
    """Return a model as JSON that is certain to be readable.

    Raises:
        ValueError: The model is invalid or too large, or would lose data.
    """
    body = serializer.serialize(model)
    if len(body) > max_bytes:
        raise ValueError(
            f"its {len(body):,} bytes of JSON are over the limit of {max_bytes:,}; keep large data elsewhere"
        )

    read_back = serializer.deserialize(body)  # unlike serializing, this checks the constraints of assigned values
    return Serialized(body, read_back, changed_fields(model, read_back))


def lost_fields(body: bytes, rewritten: bytes) -> list[tuple[str, ...]]:
    """Return the path of each field that the JSON `body` has, and that `rewritten` lacks."""
    if rewritten == body:
        return []

    kept = set(_field_paths(from_json(rewritten)))
    return [path for path in dict.fromkeys(_field_paths(from_json(body))) if path not in kept]


def _field_paths(value: object, prefix: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    """Yield the path of each key in a JSON value. Positions in lists are omitted, because sets have no stable order."""
    if isinstance(value, dict):
        for name, part in value.items():
            path = (*prefix, name)
            yield path
            yield from _field_paths(part, path)
    elif isinstance(value, list):
        for part in value:
            yield from _field_paths(part, prefix)


def forbidden_field(error: ValueError) -> str | None:
    """Return the path of an unknown field that a model with `extra="forbid"` has rejected."""
    if not isinstance(error.__cause__, ValidationError):
        return None

    locations = [detail["loc"] for detail in error.__cause__.errors() if detail["type"] == "extra_forbidden"]
    return ".".join(map(str, locations[0])) if locations else None
