"""The stored form of an encrypted body. docs/guides/encryption.md specifies it, so it must never change.

Each message has its own AES-256-GCM key and nonce, which HKDF derives from the keyring's key and a random salt. With
random nonces alone, one key could encrypt only 2**32 messages.

The message id is part of the plaintext and not of the associated data. A relay later adds the tenant's name to the id,
and hashes a long one, so a reader could not reconstruct the id that the publisher saw.
"""

from __future__ import annotations

import os
import struct
from dataclasses import dataclass

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from reliamq.encryption.keys import KEY_BYTES, Key

__all__ = ["Content", "open_envelope", "seal_envelope"]

VERSION = b"\x01"
SALT_BYTES = 32
NONCE_BYTES = 12
HEADER_BYTES = len(VERSION) + SALT_BYTES
HKDF_INFO = b"reliamq encryption 1"
LENGTH = struct.Struct(">H")


@dataclass(slots=True, repr=False)
class Content:
    """What an envelope holds: the id of the message for which it was sealed, and the original body with its type."""

    message_id: str
    content_type: str
    body: bytes


def seal_envelope(key: Key, topic: str, message_type: str, content: Content) -> bytes:
    """Return the encrypted body for a message of a topic."""
    salt = os.urandom(SALT_BYTES)
    cipher, nonce = _derive(key, salt)

    plaintext = _pack(content.message_id, content.content_type) + content.body
    return VERSION + salt + cipher.encrypt(nonce, plaintext, _pack(topic, message_type))


def open_envelope(key: Key, topic: str, message_type: str, envelope: bytes) -> Content | None:
    """Return the content of an envelope, or None unless it is intact and was sealed with these arguments."""
    if not envelope.startswith(VERSION):
        return None

    cipher, nonce = _derive(key, envelope[len(VERSION) : HEADER_BYTES])
    try:
        plaintext = cipher.decrypt(nonce, memoryview(envelope)[HEADER_BYTES:], _pack(topic, message_type))
        message_id, offset = _unpack(plaintext, 0)
        content_type, offset = _unpack(plaintext, offset)
    except InvalidTag, struct.error, UnicodeError:
        return None
    return Content(message_id, content_type, plaintext[offset:])


def _derive(key: Key, salt: bytes) -> tuple[AESGCM, bytes]:
    derived = HKDF(SHA256(), KEY_BYTES + NONCE_BYTES, salt, HKDF_INFO).derive(key.secret)
    return AESGCM(derived[:KEY_BYTES]), derived[KEY_BYTES:]


def _pack(first: str, second: str) -> bytes:
    first_bytes = first.encode()
    second_bytes = second.encode()
    return LENGTH.pack(len(first_bytes)) + first_bytes + LENGTH.pack(len(second_bytes)) + second_bytes


def _unpack(data: bytes, offset: int) -> tuple[str, int]:
    """Return the text at an offset, and the offset after it."""
    (length,) = LENGTH.unpack_from(data, offset)
    start = offset + LENGTH.size
    return data[start : start + length].decode(), start + length
