"""Creates the topics, groups and tables of an application, and reports which were missing."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from sqlalchemy import Table
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.app import Internals, Reliamq, databases_of
from reliamq.brokers import brokers_of, open_group_reader
from reliamq.brokers.composite import MEMBER_LABELS, members_of
from reliamq.brokers.verification import label_findings, required_durability
from reliamq.database.access import connect_for_reading
from reliamq.database.schema.tables import absent_tables
from reliamq.history.storage.sources import lacks_file
from reliamq.idempotency.tables import metadata_for
from reliamq.outbox.table import outbox_tables
from reliamq.parts._acceptance import apply_acceptance
from reliamq.parts._finding_codes import Code, tag_of
from reliamq.spi import Backend, Durability, DurabilityError, Finding, Severity, TopicSpec

__all__ = ["Declaration", "Resource", "declare_all", "find_missing", "find_missing_tables"]


@dataclass(frozen=True, slots=True)
class Resource:
    """A topic, a group or a table. The fields are those of the JSON output."""

    kind: str
    name: str
    topic: str | None = None
    tenant: str | None = None

    def __str__(self) -> str:
        topic = "" if self.topic is None else f" of topic '{self.topic}'"
        tenant = "" if self.tenant is None else f" of tenant '{self.tenant}'"
        return f"{self.kind} '{self.name}'{topic}{tenant}"


@dataclass(frozen=True, slots=True)
class Declaration:
    """The result of `find_missing` or `declare_all`.

    Attributes:
        resources: What is missing, or what was created.
        findings: The audit of the brokers, without what is merely missing.
        is_durable: Whether the brokers are durable enough for the application to start (S3).
    """

    resources: Sequence[Resource]
    findings: Sequence[Finding]
    is_durable: bool


async def declare_all(app: Reliamq) -> Declaration:
    """Open and close the application, and return what that has created.

    Raises:
        BrokerUnavailable: A broker is unreachable, even one without which the application would start.
        StoreUnavailable: The tables of a tenant cannot be created.
    """
    before = await find_missing(app)
    unsafe: Sequence[Finding] = ()
    try:
        async with app:
            if app.tenants is not None:  # startup only logs the failure of a tenant
                await app.create_tables()
    except DurabilityError as error:
        unsafe = error.findings

    after = await find_missing(app, is_declared=True)
    created = [resource for resource in before.resources if resource not in after.resources]
    return Declaration(created, list(dict.fromkeys([*unsafe, *after.findings])), after.is_durable and not unsafe)


async def find_missing(app: Reliamq, *, is_declared: bool = False) -> Declaration:
    """Return what opening the application would create. This changes nothing.

    Args:
        app: The application.
        is_declared: Whether the application has just been opened, so that a missing resource is a finding.
    """
    resources: list[Resource] = []
    findings: list[Finding] = []
    is_durable = True

    for name, (backend, specs) in brokers_of(app.backend).split(app.specs()).items():
        for member, label in zip(members_of(backend), MEMBER_LABELS, strict=False):
            missing, found = await _inspect_broker(member, specs, is_declared)
            resources += missing

            if member is not backend:
                found = label_findings(label, found)
            if name is not None:
                found = label_findings(f"broker '{name}'", found)
            found = apply_acceptance(found, app.settings.accepted_findings)
            findings += found

            is_required = required_durability(member, app.settings) > Durability.DEVELOPMENT
            is_durable &= not (is_required and any(finding.severity is Severity.LOSES for finding in found))

    resources += await find_missing_tables(app)
    return Declaration(list(dict.fromkeys(resources)), findings, is_durable)


async def _inspect_broker(
    backend: Backend, specs: Sequence[TopicSpec], is_declared: bool
) -> tuple[Sequence[Resource], Sequence[Finding]]:
    async with open_group_reader(backend, specs) as read:
        statuses = await read()

    wanted = [(spec.name, group.name) for spec in specs for group in spec.groups]
    existing = set(wanted) if statuses is None else {(status.topic, status.group) for status in statuses}
    audited = specs if is_declared else [_with_groups(spec, existing) for spec in specs]
    async with backend.storage() as storage:
        findings = await storage.audit(audited)

    absent = [finding for finding in findings if tag_of(finding).code is Code.UNDECLARED]
    absent_topics = {tag_of(finding).topic for finding in absent}.difference(topic for topic, _ in existing)
    resources = [Resource("topic", spec.name) for spec in specs if spec.foreign is None and spec.name in absent_topics]
    resources += [Resource("group", group, topic) for topic, group in wanted if (topic, group) not in existing]
    return resources, [finding for finding in findings if is_declared or finding not in absent]


def _with_groups(spec: TopicSpec, existing: Collection[tuple[str, str]]) -> TopicSpec:
    return replace(spec, groups=tuple(group for group in spec.groups if (spec.name, group.name) in existing))


async def find_missing_tables(app: Reliamq) -> Sequence[Resource]:
    """Return the tables that opening the application would create, for all tenants."""
    settings = app.settings
    resources: list[Resource] = []

    async with databases_of(app) as databases:
        if not databases.has_outbox:
            return []

        outbox = outbox_tables(settings.tables)
        shared = metadata_for(settings.tables).sorted_tables
        kept = outbox.kept if settings.outbox.keep else ()
        tables = [
            outbox.message,
            outbox.lease,
            *outbox.optional,
            *kept,
            *shared,
            *Internals(app).feature_tables(settings.tables),
        ]

        tenants = await databases.tenant_names()
        await databases.start_refreshing()
        for tenant in tenants:
            engine = await databases.engine(tenant)
            missing = await _missing_in(engine, [*tables, outbox.key_lock])
            if outbox.message not in missing:  # only a new database always gets this table
                missing = [table for table in missing if table is not outbox.key_lock]
            resources += [Resource("table", table.fullname, tenant=tenant) for table in missing]

        if databases.has_tenants and settings.database is not None:
            engine = await databases.main_engine("a lease")
            resources += [Resource("table", table.fullname) for table in await _missing_in(engine, shared)]

    return resources


async def _missing_in(engine: AsyncEngine, tables: Sequence[Table]) -> Sequence[Table]:
    if lacks_file(engine.url):  # connecting would create it
        return tables

    async with connect_for_reading(engine) as connection:
        return await connection.run_sync(absent_tables, tables)
