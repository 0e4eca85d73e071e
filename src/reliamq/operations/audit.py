"""Audits all that an application relies on: its brokers, its database, and those of its tenants."""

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
    """Return which live settings can lose messages, and change nothing (S2).  Raises if a server does not answer."""
    asked = [one for each in each_backend(app.backend) for one in audit_durability(each, app.settings.durability)]
    return [*asked, *await app.audit(), *await audit_databases(app)]


async def audit_databases(app: Reliamq) -> Sequence[Finding]:
    """Return the findings of the databases alone."""
    findings: list[Finding] = []
    if app.settings.database is not None:
        async with open_engine(app.settings.database) as engine:
            findings += await audit_database(engine, tables=app.settings.tables)
    if app.tenants is not None:
        tenants = await list_tenants(app.tenants, app.settings)
        for url in dict.fromkeys(one.database for one in tenants.values() if one.database != app.settings.database):
            findings += () if url is None else await _of_tenants_database(url, app.settings.tables)
    return findings


async def _of_tenants_database(url: str, tables: TableSettings) -> Sequence[Finding]:
    """Audit the database of a tenant.  If it cannot be opened, that is a finding, so that the others are audited."""
    try:
        async with open_engine(url) as engine:
            return await audit_database(engine, tables=tables)
    except ReliamqError as error:
        unopened = Audit(Durability.REPLICATED)
        unopened.unseen(f"database {masked(url)}", "durability", str(error), "Audit it again when it can be opened.")
        return unopened.findings
