"""Connects tenants to the application's handlers. `reliamq.stores.Databases` hides them from everything else."""

from __future__ import annotations

from collections.abc import Mapping

from reliamq.extensions import Extension, Parameter
from reliamq.settings import Tenant
from reliamq.tenancy.context import current_tenant_db

__all__ = ["TenantExtension"]


class TenantExtension(Extension):
    """Lets handlers take the `Tenant` of their message."""

    def parameters(self) -> Mapping[type, Parameter]:
        return {Tenant: Parameter(lambda _: current_tenant_db().tenant)}
