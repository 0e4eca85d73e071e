"""The fingerprint that tells a duplicate from a different message with the same id. It travels with a processed id."""

from __future__ import annotations

from hashlib import sha256

from reliamq.spi import Message, ProcessedId

__all__ = ["FINGERPRINT_BYTES", "compute_fingerprint", "fingerprint_in", "with_fingerprint"]

FINGERPRINT_BYTES = 4


def compute_fingerprint(message: Message) -> int:
    """Return a hash of the key and the body of a message that is unwrapped, but not upcast.

    The time and the headers are left out, because they change in a client's retry. The id is included, so that the
    hashes of equal bodies differ. Inboxes store the result, so the formula must never change.
    """
    key = message.key or b""
    digest = sha256(b"%b %d %b" % (message.id.encode(errors="replace"), len(key), key))
    digest.update(message.body)
    return int.from_bytes(digest.digest()[:FINGERPRINT_BYTES], signed=True)


def with_fingerprint(identity: ProcessedId, fingerprint: int | None) -> ProcessedId:
    """Attach a fingerprint to a new processed id, and return the processed id."""
    identity._fingerprint = fingerprint
    return identity


def fingerprint_in(identity: ProcessedId) -> int | None:
    """Return the fingerprint that is attached to a processed id, or None."""
    return getattr(identity, "_fingerprint", None)
