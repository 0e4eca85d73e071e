"""How tenants affect a new message, whose tenant may not be known until a relay reads it from an outbox."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from reliamq.spi import Message
from reliamq.topics.namespaces import Namespaces
from reliamq.topics.tenant import TENANT_HEADER, of_tenant

__all__ = ["TenantNamespaces"]

LONGEST_NAME = "x" * 63


class TenantNamespaces(Namespaces):
    """Each tenant is a namespace. Its name goes into a header, and in front of the key."""

    reserved_bytes = len(TENANT_HEADER) + len(LONGEST_NAME) + len(f"{LONGEST_NAME}/")
    has_own_locks = True

    def name_in(self, headers: Mapping[str, str]) -> str | None:
        return headers.get(TENANT_HEADER)  # a handler may forward the headers of the message that it handles

    def preview(self, message: Message) -> Message:
        return replace(of_tenant(LONGEST_NAME, message), id=message.id)
