"""The transform that encrypts the bodies of one topic. See `reliamq.topics.transforms`."""

from __future__ import annotations

import logging
import re
from dataclasses import replace
from datetime import timedelta
from typing import Literal

import anyio

from reliamq.encryption.envelope import Content, open_envelope, seal_envelope
from reliamq.encryption.keys import KEY_ID, KeyCache, KeysUnavailable
from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.retrying import retry
from reliamq.runtime.threads import run_abandonable
from reliamq.spi import EffectBusy, InvalidMessage, Message, Undecodable
from reliamq.topics.models.classes import field_names_of
from reliamq.topics.tenant import TENANT_HEADER, id_of_tenant
from reliamq.topics.transforms import ENCRYPTED_TYPE, WRAPPED_TYPES, NotDeployed, Transform

__all__ = ["Encryption", "Plaintext"]

logger = logging.getLogger("reliamq")
OUTAGE_PAUSE = timedelta(seconds=2)
Plaintext = Literal["reject", "accept", "publish"]
BEFORE_KEY_ID = f"{ENCRYPTED_TYPE}; key="
"""The key id is in the content type and not in a header, because handlers may copy headers to new messages."""


class UnknownKey(NotDeployed):
    """A message is encrypted with a key that this process lacks."""

    key_id = ""


class Encryption(Transform):
    """Encrypts and decrypts the messages of one topic.

    Args:
        topic: The topic's name.
        keys: The keys.
        plaintext: See `Keyring`.
    """

    name = "encryption"
    content_type = ENCRYPTED_TYPE

    def __init__(self, topic: str, keys: KeyCache, plaintext: Plaintext) -> None:
        self._topic = topic
        self._keys = keys
        self._plaintext = plaintext

    async def start_consuming(self, max_wait: float, stop: anyio.Event) -> None:
        """Read the keys. Raises ConfigurationError if they are missing or invalid."""
        log = OutageLog(logger)

        async def load() -> None:
            self._keys.load()

        await retry(
            load,
            when=lambda error: isinstance(error, KeysUnavailable),
            on_retry=lambda error: log.warning("%s; trying again", str(error)),
            max_wait=max_wait,
            stop=stop,
        )

    def wrap(self, message: Message) -> Message:
        """Encrypt a message with the first key. Raises ConfigurationError if the keys cannot be loaded."""
        if self._plaintext == "publish":
            return message

        key = next(iter(self._keys.load().values()))
        body = seal_envelope(key, self._topic, message.type, Content(message.id, message.content_type, message.body))
        return replace(message, body=body, content_type=BEFORE_KEY_ID + key.id)

    def check_wrapped(self, message: Message) -> None:
        """Raise InvalidMessage if publishing a message would store plaintext, as with one that a handler received."""
        if self._plaintext != "publish" and not message.content_type.startswith(WRAPPED_TYPES):
            reason = "the topic is encrypted, but this message is not; create it with the topic's message() method"
            raise InvalidMessage(self._topic, message.id, reason)

    def conceal_error(self, reason: str, model: object, error: Exception) -> str:
        """Take only the name of a field from the error."""
        text = str(error)
        cls: type = type(model)
        fields = [name for name in field_names_of(cls) or () if re.search(f"'{name}['.]", text)]
        where = f", at field '{fields[0]}'" if fields else ""
        return f"{reason}{where}; the details are omitted because the topic is encrypted"

    async def unwrap(self, message: Message) -> Message:
        """Decrypt a message. If its key is unknown, check whether the source of the keys has gained it."""
        if self._plaintext == "reject" and not message.content_type.startswith(ENCRYPTED_TYPE):
            reason = 'its body is not encrypted; while a topic changes over, give its Keyring plaintext="accept"'
            raise Undecodable("", message.id, reason)

        try:
            return self.unwrap_offline(message)
        except UnknownKey:
            if self._keys.claim_reload():
                await run_abandonable(self._keys.reload)

        outage = self._keys.outage  # read first, because a reload in another thread may finish at any time
        try:
            return self.unwrap_offline(message)
        except UnknownKey as error:
            if outage is None:
                raise
            raise EffectBusy(OUTAGE_PAUSE, f"key '{error.key_id}' cannot be looked up: {outage}") from error

    def unwrap_offline(self, message: Message) -> Message:
        """Decrypt an encrypted message with the keys that are loaded, and return any other message unchanged."""
        if not message.content_type.startswith(ENCRYPTED_TYPE):
            return message

        key_id = message.content_type.removeprefix(BEFORE_KEY_ID)
        key = self._keys.load().get(key_id)
        if key is None:
            raise self._missing_key_error(message, key_id)

        content = open_envelope(key, self._topic, message.type, message.body)
        if content is None:
            reason = (
                f"its body cannot be decrypted with key '{key_id}': it was modified, it belongs to another topic or "
                "type, or the publisher has a different key with this id"
            )
            raise Undecodable("", message.id, reason)
        if not _has_id(message, content.message_id):
            raise Undecodable("", message.id, "its body was encrypted for another message")

        return replace(message, body=content.body, content_type=content.content_type)

    def _missing_key_error(self, message: Message, key_id: str) -> Undecodable:
        if not KEY_ID.fullmatch(key_id):
            return Undecodable("", message.id, "its body is encrypted, but its content type has no valid key id")

        reason = f"it is encrypted with key '{key_id}', which is not in {self._keys.source}; add it, then replay"
        error = UnknownKey("", message.id, reason)
        error.key_id = key_id
        error.missing = f"encryption key '{key_id}'"
        return error


def _has_id(message: Message, original_id: str) -> bool:
    """Return whether a message has the id with which it was created, apart from the prefix of its tenant."""
    if message.id == original_id:
        return True

    tenant = message.headers.get(TENANT_HEADER)
    return tenant is not None and message.id == id_of_tenant(tenant, original_id)
