"""Compares the keys of received messages with the declared key, without calling the key function."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from uuid import UUID

from reliamq.spi import Message
from reliamq.topics import Topic
from reliamq.topics.keys.fields import read_key_fields, wire_names
from reliamq.topics.tenant import TENANT_HEADER

__all__ = ["KeyCheck"]

Decode = Callable[[Message], Any]


class KeyCheck:
    """Checks every message without a key, and a sample of the others.

    Args:
        topic: The topic. Nothing is checked if it is external, or if its key function is not understood.
        on_mismatch: Called with a message that has another key, or none.
    """

    def __init__(self, topic: Topic[Any], on_mismatch: Callable[[Message], None]) -> None:
        self._key = topic.key if topic.foreign is None else None
        self._on_mismatch = on_mismatch
        self._sampled_models: set[type] = set()

    def check_next(self) -> None:
        """Check the next message of each type."""
        self._sampled_models.clear()

    def wrap(self, model: type, decode: Decode) -> Decode:
        """Return a decoder of a model that also checks keys."""
        fields = read_key_fields(self._key, model)
        attribute = fields.only_attribute
        sampled_models = self._sampled_models
        if attribute is None and not fields.is_never_empty:
            return decode

        def decode_and_check(message: Message) -> Any:
            if message.key is not None and model in sampled_models:
                return decode(message)

            sampled_models.add(model)
            decoded = decode(message)
            is_mismatch = message.key is None if attribute is None else _has_other_key(message, decoded, attribute)
            if is_mismatch and message.only_group is None:  # a replay is out of order anyway
                self._on_mismatch(message)
            return decoded

        return decode_and_check


def _has_other_key(message: Message, decoded: object, attribute: str) -> bool:
    """Return whether the key is missing, or is another field. Any other difference may come from a validator."""
    expected = _key_from(decoded, attribute)
    if not expected:
        return False
    if message.key is None:
        return True

    received = message.key.removeprefix(f"{message.headers.get(TENANT_HEADER)}/".encode())
    return received != expected and any(_key_from(decoded, name) == received for name in wire_names(type(decoded)))


def _key_from(decoded: object, attribute: str) -> bytes | None:
    value = getattr(decoded, attribute, None)
    if type(value) in (str, int, UUID):  # not subclasses, whose conversion is the user's code
        return str(value).encode(errors="surrogatepass")
    return value if type(value) is bytes else None
