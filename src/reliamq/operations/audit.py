"""Audits everything that an application relies on: its brokers, its databases and the servers of its features."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.app import Internals, Reliamq, databases_of
from reliamq.brokers import brokers_of
from reliamq.database import open_engine
from reliamq.durability.audit import audit_database, audit_durability
from reliamq.durability.audit.proxy import audit_proxy
from reliamq.monitoring.checks import CheckContext, run_checks
from reliamq.operations.production.database import audit_server
from reliamq.operations.production.settings import audit_embedded_brokers, audit_settings
from reliamq.parts._acceptance import apply_acceptance
from reliamq.parts.rules import Audit
from reliamq.settings import masked
from reliamq.settings.audit import audit_variables
from reliamq.spi import Durability, Finding, ReliamqError
from reliamq.stores.leases import lease_statements

__all__ = ["audit_all", "audit_databases"]


async def audit_all(app: Reliamq) -> Sequence[Finding]:
    """Report the live settings that can lose messages, and change nothing (S2). Raise if a server is unavailable."""
    findings: list[Finding] = []
    for backend in brokers_of(app.backend).backends():
        findings += audit_durability(backend, app.settings.durability)

    findings += await app.audit()
    if app.settings.profile == "production":
        findings += audit_settings(app, findings)
    if "production" in (app.settings.profile, app.settings.environment):
        findings += audit_embedded_brokers(app.settings)

    findings += audit_variables(app.settings)
    findings += lease_statements(app.settings)
    findings += await audit_databases(app)
    async with databases_of(app) as databases:
        findings += await run_checks(Internals(app).checks, CheckContext(databases, is_audit=True))
    for extension in Internals(app).extensions:
        findings += await extension.audit(app.settings)

    return apply_acceptance(findings, app.settings.accepted_findings)


async def audit_databases(app: Reliamq) -> Sequence[Finding]:
    """Audit only the databases."""
    findings: list[Finding] = []
    if app.settings.database is not None:
        async with open_engine(app.settings.database) as engine:
            findings += await _audit_engine(engine, app.settings.database, app)

    async with databases_of(app) as databases:
        for url in await databases.tenant_urls():
            findings += await _audit_tenant_database(url, app)

    return findings


async def _audit_tenant_database(url: str, app: Reliamq) -> Sequence[Finding]:
    """Report a failure to open the database as a finding, so that the other tenants are still audited."""
    try:
        async with open_engine(url) as engine:
            return await _audit_engine(engine, url, app)
    except ReliamqError as error:
        unopened = Audit(Durability.REPLICATED)
        unopened.unseen(f"database {masked(url)}", "durability", str(error), "Audit it again when it can be opened.")
        return unopened.findings


async def _audit_engine(engine: AsyncEngine, url: str, app: Reliamq) -> Sequence[Finding]:
    findings = list(await audit_database(engine, tables=app.settings.tables))
    findings += await audit_proxy(engine, url)
    if app.settings.profile == "production":
        findings += await audit_server(engine, app.settings)

    for extension in Internals(app).extensions:
        findings += await extension.audit_database(engine)

    return findings
