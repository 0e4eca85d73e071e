"""Audits everything that an application relies on: its brokers, its database, and its tenants' databases."""

from __future__ import annotations

from collections.abc import Sequence

from reliamq.app.application import Reliamq
from reliamq.audit import audit_database, audit_durability
from reliamq.brokers import each_backend
from reliamq.database import open_engine
from reliamq.parts.rules import Audit
from reliamq.settings import TableSettings, masked
from reliamq.spi import Durability, Finding, ReliamqError
from reliamq.tenancy.listing import list_tenants

__all__ = ["audit_all", "audit_databases"]


async def audit_all(app: Reliamq) -> Sequence[Finding]:
    """Report the live settings that can lose messages, and change nothing (S2). Raise if a server is unavailable."""
    asked = [one for each in each_backend(app.backend) for one in audit_durability(each, app.settings.durability)]
    return [*asked, *await app.audit(), *await audit_databases(app)]


async def audit_databases(app: Reliamq) -> Sequence[Finding]:
    """Audit only the databases."""
    findings: list[Finding] = []
    if app.settings.database is not None:
        async with open_engine(app.settings.database) as engine:
            findings += await audit_database(engine, tables=app.settings.tables)
    if app.tenants is not None:
        tenants = await list_tenants(app.tenants, app.settings)
        for url in dict.fromkeys(one.database for one in tenants.values() if one.database != app.settings.database):
            findings += () if url is None else await _audit_tenant_database(url, app.settings.tables)
    return findings


async def _audit_tenant_database(url: str, tables: TableSettings) -> Sequence[Finding]:
    """Report a failure to open the database as a finding, so that the other tenants are still audited."""
    try:
        async with open_engine(url) as engine:
            return await audit_database(engine, tables=tables)
    except ReliamqError as error:
        unopened = Audit(Durability.REPLICATED)
        unopened.unseen(f"database {masked(url)}", "durability", str(error), "Audit it again when it can be opened.")
        return unopened.findings
