"""Names the pending timeouts of an instance, and reads their models without losing a field (G5)."""

from __future__ import annotations

import secrets
from collections.abc import Container

from pydantic import BaseModel
from pydantic_core import from_json, to_json

from reliamq.sagas.records import stored_id
from reliamq.sagas.state import NewerState, forbidden_field, lost_fields
from reliamq.topics import new_message_id
from reliamq.topics.derived_ids import active_run, named_id
from reliamq.topics.json.model_serializer import JsonSerializer
from reliamq.topics.versions import TYPE_CHARACTERS

__all__ = ["derive_from_timeout", "load_timeout", "new_timeout_id", "timeout_key", "timeout_type"]

SEPARATOR = "#"
PROBE = [{"reliamq": "probe"}]


def timeout_key(message_type: str, name: object, declared: Container[str]) -> str:
    """Return the key of a pending timeout: `TYPE`, or `TYPE#NAME` if it has a name.

    A release without names takes the whole key for an unknown type, and so leaves the timeout to a newer worker.

    Raises:
        ValueError: The name is invalid.
    """
    if name is None:
        return message_type

    key = f"{message_type}{SEPARATOR}{stored_id(name)}"
    if len(key) > TYPE_CHARACTERS:
        raise ValueError(f"and the timeout's type must have fewer than {TYPE_CHARACTERS} characters together")
    if timeout_type(key, declared) != message_type:
        raise ValueError(f"is ambiguous, because the type of a timeout contains '{SEPARATOR}'; choose another type")
    return key


def timeout_type(key: str, declared: Container[str]) -> str:
    """Return the message type in a key. `declared` has the types of the saga's timeouts."""
    return key if key in declared else key.partition(SEPARATOR)[0]


def new_timeout_id(key: str) -> str:
    """Return the id of a timeout that the current step sets: a derived id, and a random suffix.

    After a restore, the message of a lost timeout may still arrive, be skipped, and enter the inbox. Without the
    suffix, the timeout of the repeated step would be its duplicate, and never run.
    """
    return f"{named_id(key) or new_message_id()}.{secrets.token_hex(6)}"


def derive_from_timeout(timeout_id: str) -> None:
    """Make the ids of the current step's messages independent of the random suffix of its timeout (I7)."""
    if (run := active_run()) is not None:
        run.use_cause_id(timeout_id.partition(".")[0])


def load_timeout(serializer: JsonSerializer, text: str) -> BaseModel:
    """Return the model of a pending timeout.

    Raises:
        NewerState: It has a field that the model does not read.
        ValueError: It is invalid.
    """
    body = text.encode()
    try:
        model = serializer.deserialize(body)
    except ValueError as error:
        if (field := forbidden_field(error)) is None:
            raise
        raise _unknown_field(serializer, field) from None

    for path in lost_fields(body, model.model_dump_json(by_alias=serializer.writes_aliases, warnings=False).encode()):
        if not _is_read(serializer, body, path):
            raise _unknown_field(serializer, ".".join(path))
    return model


def _is_read(serializer: JsonSerializer, body: bytes, path: tuple[str, ...]) -> bool:
    """Return whether another value in a stored field changes the model.

    Timeouts have no upcasts, so an alias or a validator is the way to read a field under its former name.
    """
    stored = from_json(body)
    original = serializer.deserialize(to_json(stored)).model_dump(exclude_unset=True, warnings=False)

    try:
        probed = serializer.deserialize(to_json(_with_probe(stored, path)))
        return probed.model_dump(exclude_unset=True, warnings=False) != original
    except Exception:  # the model has rejected the probe, and a validator may do so with any exception
        return True


def _with_probe(value: object, path: tuple[str, ...]) -> object:
    if not path:
        return PROBE
    if isinstance(value, list):
        return [_with_probe(part, path) for part in value]
    if isinstance(value, dict) and path[0] in value:
        return {**value, path[0]: _with_probe(value[path[0]], path[1:])}
    return value


def _unknown_field(serializer: JsonSerializer, field: str) -> NewerState:
    return NewerState(
        f"it has a field '{field}' that {serializer.model.__name__} lacks; deploy code that has the field, or that "
        "reads it with Field(validation_alias=…)"
    )
