"""Connects tenants to handlers and new messages. `reliamq.stores.Databases` hides them from everything else."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from reliamq.extensions import Extension, Parameter
from reliamq.settings import Tenant
from reliamq.spi import Message
from reliamq.tenancy.context import current_tenant_db
from reliamq.topics.namespaces import Namespaces
from reliamq.topics.tenant import TENANT_HEADER, of_tenant

__all__ = ["TenantExtension", "TenantNamespaces"]

LONGEST_NAME = "x" * 63


class TenantExtension(Extension):
    """Lets handlers take the `Tenant` of their message."""

    def parameters(self) -> Mapping[type, Parameter]:
        return {Tenant: Parameter(lambda _: current_tenant_db().tenant)}


class TenantNamespaces(Namespaces):
    """Each tenant is a namespace. Its name goes into a header, and in front of the key.

    The tenant of a new message may not be known until a relay reads it from an outbox.
    """

    reserved_bytes = len(TENANT_HEADER) + len(LONGEST_NAME) + len(f"{LONGEST_NAME}/")
    has_own_locks = True

    def name_in(self, headers: Mapping[str, str]) -> str | None:
        return headers.get(TENANT_HEADER)  # a handler may forward the headers of the message that it handles

    def preview(self, message: Message) -> Message:
        return replace(of_tenant(LONGEST_NAME, message), id=message.id)
