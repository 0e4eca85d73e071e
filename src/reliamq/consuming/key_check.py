"""Compares the keys of some received messages with the keys that this process would give them."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from reliamq.spi import Message
from reliamq.topics import Topic
from reliamq.topics.external import encode_key
from reliamq.topics.key_samples import field_values, is_stable
from reliamq.topics.tenant import TENANT_HEADER

__all__ = ["KeyCheck"]

logger = logging.getLogger("reliamq.consuming")

Decode = Callable[[Message], Any]


class KeyCheck:
    """Replaces each decoder for a single message, so that the other messages cost nothing.

    Args:
        topic: The topic. Nothing is checked if it has no key function, or is external.
        decoders: The pipeline's decoders by message type, which are changed in place.
        on_mismatch: Called with a message that has another key.
    """

    def __init__(self, topic: Topic[Any], decoders: dict[str, Decode], on_mismatch: Callable[[Message], None]) -> None:
        self._key = topic.key if topic.foreign is None else None
        self._decoders = decoders
        self._on_mismatch = on_mismatch
        self._unchecked = {} if self._key is None else dict(decoders)
        self.check_next()

    def check_next(self) -> None:
        """Check the next message of each type."""
        while self._unchecked:
            message_type, decode = self._unchecked.popitem()
            self._decoders[message_type] = partial(self._decode_and_check, message_type, decode)

    def _decode_and_check(self, message_type: str, decode: Decode, message: Message) -> Any:
        self._decoders[message_type] = decode
        self._unchecked[message_type] = decode

        model = decode(message)
        if message.only_group is None and self._has_other_key(message, model):  # a replay is out of order anyway
            self._on_mismatch(message)
        return model

    def _has_other_key(self, message: Message, model: object) -> bool:
        """Return whether the keys are two different fields. Any other difference may come from a process's context."""

        def compute_key() -> bytes | None:
            return encode_key(self._key and self._key(model))

        if message.key is None:  # its publisher declares no key
            return False

        try:
            received = message.key.removeprefix(f"{message.headers.get(TENANT_HEADER)}/".encode())
            own = compute_key()
            return own != received and {own, received} <= field_values(model) and is_stable(compute_key)
        except Exception as error:  # the function may need what only a publisher has
            logger.debug("cannot compute the key of message %s: %r", message.id, error)
            return False
