"""Computes a derived id: a UUID of version 8, with 48 bits that keep indexes compact and 74 bits of a hash."""

from __future__ import annotations

import re
from hashlib import blake2b

__all__ = ["derive_id", "timestamp_in"]

GENERATED_ID = re.compile(r"(?:[^/]+/)?([0-9a-f]{8}-[0-9a-f]{4})-[78][0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}")
"""A generated or derived id, with an optional tenant."""


def timestamp_in(message_id: str) -> str | None:
    """Return the first 48 bits of a generated or derived id, or None for an id that a caller has chosen."""
    match = GENERATED_ID.fullmatch(message_id)
    return None if match is None else match[1]


def derive_id(cause_id: str, *parts: str | bytes) -> str:
    """Return the id for these parts. Causes that are close to each other in an index yield ids that are close too."""
    encoded = [part if isinstance(part, bytes) else _to_bytes(part) for part in (cause_id, *parts)]
    digest = blake2b(b"".join([b"%d:%b" % (len(part), part) for part in encoded]), digest_size=10)
    digits = digest.hexdigest()
    variant = "89ab"[int(digits[3], 16) % 4]

    prefix = timestamp_in(cause_id) or _shared_prefix(cause_id)
    return f"{prefix}-8{digits[:3]}-{variant}{digits[4:7]}-{digits[7:19]}"


def _shared_prefix(cause_id: str) -> str:
    """Return 48 bits that are equal for consecutive ids, such as `order-41000` to `order-41999`."""
    digits = blake2b(_to_bytes(cause_id[:-3]), digest_size=6).hexdigest()
    return f"{digits[:8]}-{digits[8:]}"


def _to_bytes(text: str) -> bytes:
    return text.encode(errors="surrogatepass")
