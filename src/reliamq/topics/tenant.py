"""Marks a message as that of a tenant.

The tenant's name goes into a header, and before the id and the key.  So nothing that compares ids or keys takes the
messages of two tenants for one, or lets one wait for the other: no broker, no lease, and no list of dead letters.
"""

from __future__ import annotations

from dataclasses import replace
from hashlib import blake2b

from reliamq.spi import Message
from reliamq.spi.messages import MAX_ID_CHARACTERS

__all__ = ["TENANT_BYTES", "TENANT_HEADER", "id_of_tenant", "of_tenant"]

TENANT_HEADER = "tenant"
TENANT_BYTES = len(TENANT_HEADER) + 63 + 64
"""The most that the header and the key of a message grow by the name of a tenant."""


def of_tenant(tenant: str, message: Message) -> Message:
    """Return a copy of a message that belongs to the tenant with this name, whatever its headers said before."""
    key = None if message.key is None else f"{tenant}/".encode() + message.key
    headers = {**message.headers, TENANT_HEADER: tenant}
    return replace(message, id=id_of_tenant(tenant, message.id), key=key, headers=headers)


def id_of_tenant(tenant: str, message_id: str) -> str:
    """Return an id that no message of another tenant has.  An id that begins with the tenant's name stays."""
    # After Unconfirmed, the caller publishes again with the id in the error, which has the name already (P4)
    message_id = message_id.removeprefix(f"{tenant}/")
    if len(tenant) + len(message_id) >= MAX_ID_CHARACTERS:  # tables hold no longer ids
        message_id = blake2b(message_id.encode(), digest_size=16).hexdigest()
    return f"{tenant}/{message_id}"
