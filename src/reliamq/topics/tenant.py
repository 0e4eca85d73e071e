"""Assigns a message to a tenant.

The tenant's name is stored in a header and prefixed to the id and the key. Brokers, leases and the dead-letter queue
compare ids and keys, so the messages of different tenants are never treated as duplicates and never block each other.
"""

from __future__ import annotations

from dataclasses import replace
from hashlib import blake2b

from reliamq.parts.identity import TENANT_HEADER
from reliamq.spi import Message
from reliamq.spi.messages import MAX_ID_CHARACTERS

__all__ = ["TENANT_HEADER", "id_of_tenant", "of_tenant"]


def of_tenant(tenant: str, message: Message) -> Message:
    """Return a copy of the message that belongs to `tenant`, overriding any tenant header."""
    key = None if message.key is None else f"{tenant}/".encode() + message.key
    headers = {**message.headers, TENANT_HEADER: tenant}
    return replace(message, id=id_of_tenant(tenant, message.id), key=key, headers=headers)


def id_of_tenant(tenant: str, message_id: str) -> str:
    """Prefix an id with the tenant's name, unless it already has that prefix."""
    # After Unconfirmed, the caller retries with the id from the error, which is already prefixed (P4).
    message_id = message_id.removeprefix(f"{tenant}/")
    if len(tenant) + len(message_id) >= MAX_ID_CHARACTERS:  # the width of the id columns
        message_id = blake2b(message_id.encode(), digest_size=16).hexdigest()
    return f"{tenant}/{message_id}"
