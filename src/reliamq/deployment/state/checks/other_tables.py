"""Finds an application's rows in tables that it does not use. Importing this module loads SQLAlchemy.

Other tables may belong to another service, even one with the same name and topics. They are the application's *former*
tables only if they have recorded its broker, and either its consumer groups or its explicit `source`.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace

from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.deployment.registry.service import DEFAULT_SOURCE
from reliamq.deployment.state.checks.table_sets import MAX_COUNT, TableSet, list_other_sets
from reliamq.deployment.state.layout import Layout
from reliamq.extensions import AppContext
from reliamq.group_catalog.observation import identify
from reliamq.group_catalog.storage import DeploymentStore
from reliamq.parts._acceptance import apply_acceptance
from reliamq.parts._finding_codes import Code, with_code
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.text import format_count
from reliamq.settings import masked
from reliamq.spi import ConfigurationError, Finding, Severity
from reliamq.stores import Databases
from reliamq.stores.progress_table.deployment_state import DeploymentState

__all__ = ["describe_stranded_rows", "find_stranded_rows", "refuse_new_tables"]

logger = logging.getLogger("reliamq.deployment")

STALLED_SECONDS = 60.0
TIMEOUT_SECONDS = 15.0

MANUAL = "see 'Rows in other tables' in the guide to database tables"
FORMER = (
    "The setting tables.prefix or the schema has changed, so messages would be lost or take effect again.",
    f"Restore the former setting, or stop all processes and move the rows; {MANUAL}.",
)
UNSERVED = (
    "No relay is sending their messages. The setting 'tables' may have changed, or a session has selected that schema.",
    f"Start their own relay if they have one; otherwise move the rows, and set tables.schema where possible; {MANUAL}.",
)
UNMAINTAINED = (
    "The handlers' sessions have selected that schema, where reliamq neither reconciles nor deletes their records.",
    f"Stop the workers, move the rows, and set tables.schema; {MANUAL}.",
)


async def find_stranded_rows(layout: Layout, state: DeploymentState, databases: Databases) -> Sequence[Finding]:
    """Return a finding for each other set of tables that has rows of the application, and that no process serves."""
    comparison = _Comparison(layout, state, has_worker=bool(state.apps))
    return await _check_each(databases, comparison.find_stranded) if layout.specs else []


async def describe_stranded_rows(app: AppContext) -> Sequence[str]:
    """Describe the findings of `find_stranded_rows` that are not accepted, or why the check has failed."""
    try:
        async with app.create_databases() as databases:
            findings = await find_stranded_rows(Layout(app), await DeploymentStore(databases).read(), databases)
    except Exception as error:  # the caller's own results remain valid
        return [f"rows in other tables: {summarize_error(error)}"]

    reviewed = apply_acceptance(findings, app.get_settings().accepted_findings)
    return [str(finding) for finding in reviewed if finding.severity is not Severity.ACCEPTED]


async def refuse_new_tables(layout: Layout, state: DeploymentState, *, is_worker: bool) -> None:
    """Raise ConfigurationError at the first start of an application or a worker whose former tables still have rows."""
    if not layout.specs or (state.apps if is_worker else state.topics):
        return

    try:
        async with layout.app.maintenance.databases() as databases, asyncio.timeout(TIMEOUT_SECONDS):
            findings = await _check_each(databases, _Comparison(layout, state, has_worker=is_worker).find_replaced)
    except Exception as error:  # an outage must not prevent the start, and the status repeats the check
        logger.warning("cannot check whether the setting 'tables' has changed: %s", summarize_error(error))
        return

    for finding in apply_acceptance(findings, layout.app.get_settings().accepted_findings):
        if finding.severity is not Severity.ACCEPTED:
            raise ConfigurationError(f"{finding} To start without the rows, add {finding.name} to accepted_findings")


async def _check_each(
    databases: Databases, check: Callable[[TableSet, TableSet], Awaitable[Finding | None]]
) -> Sequence[Finding]:
    """Call `check` with the own tables and each other set. The status reports a tenant that is unavailable."""
    names = databases.settings.tables

    async def list_others(engine: AsyncEngine) -> Sequence[TableSet]:
        return await list_other_sets(engine, names, in_all_schemas=not databases.has_tenants)

    async def list_for_tenant(tenant: str | None) -> Sequence[TableSet]:
        return await list_others(await databases.engine(tenant))

    async def check_database(engine: AsyncEngine) -> list[Finding]:
        own = TableSet(engine, names)
        return [finding for other in await list_others(engine) if (finding := await check(own, other))]

    # All tenants have the same prefix, so a few of them show whether there has been another one
    if databases.has_tenants and not any(await DeploymentStore(databases).read_each(list_for_tenant)):
        return []

    return [
        finding if tenant is None else replace(finding, subject=f"tenant '{tenant}', {finding.subject}")
        for tenant, findings in (await databases.for_each(check_database)).items()
        if not isinstance(findings, Exception)
        for finding in findings
    ]


@dataclass(frozen=True, slots=True)
class _Comparison:
    """Compares other tables with an application, whose own tables have recorded `state`."""

    layout: Layout
    state: DeploymentState
    has_worker: bool

    @property
    def _source(self) -> str:
        return self.layout.app.get_settings().source

    async def find_replaced(self, own: TableSet, other: TableSet) -> Finding | None:
        if not (self.has_worker or other.is_in_own_schema) or not await self._is_former(other):
            return None

        # Earlier versions have used their tables without recording that
        if await own.count_records(self.layout.handled) or (not self.has_worker and await own.last_relayed_at()):
            return None

        rows = await other.count_messages(self.layout.specs, self._source)
        rows += await other.count_records(self.layout.handled)
        return _describe(Severity.LOSES, other, rows, *FORMER) if rows else None

    async def find_stranded(self, _own: TableSet, other: TableSet) -> Finding | None:
        messages = await other.count_messages(self.layout.specs, self._source)
        rows = messages + await other.count_records(self.layout.handled)
        if not rows:
            return None
        if await self._is_former(other):
            return _describe(Severity.LOSES, other, rows, *FORMER)

        if await other.last_relayed_at() is None:
            severity, texts = (Severity.LOSES, UNSERVED) if messages else (Severity.RISKS, UNMAINTAINED)
            return _describe(severity, other, rows, *texts)

        # Right after a publisher has changed the setting, the messages from before it are reported without a delay
        now = time.time()
        age = now - min((topic.since for topic in self.state.topics.values()), default=now)
        theirs = await other.read_state()
        seconds = STALLED_SECONDS if theirs.apps else min(age, STALLED_SECONDS)
        if messages and await other.is_stalled(seconds) and await self._shares_broker(theirs, default=True):
            return _describe(Severity.RISKS, other, messages, *UNSERVED)
        return None

    async def _is_former(self, other: TableSet) -> bool:
        # Each schema may have its own outbox and relay on purpose, but a group cannot have two inboxes
        has_new_prefix = other.is_in_own_schema and not self.state.topics
        if not has_new_prefix and not self.has_worker:
            return False

        theirs = await other.read_state()
        is_named = self._source != DEFAULT_SOURCE
        groups = {name for topic, name in self.layout.handled if theirs.find_group(topic, name)}
        workers = [set(app.groups) for app in theirs.apps if app.groups and app.source in (None, self._source)]

        # A new service may have taken over some groups of another one, and both may have the default name
        is_same_consumer = any(names & groups if is_named else names <= groups for names in workers)
        is_same_publisher = has_new_prefix and is_named and await other.count_messages(self.layout.specs, self._source)
        if not is_same_consumer and not is_same_publisher:
            return False
        return await self._shares_broker(theirs, default=other.is_in_own_schema)

    async def _shares_broker(self, theirs: DeploymentState, *, default: bool) -> bool:
        """Return whether other tables have recorded one of the application's brokers, or `default` if none at all."""
        recorded = {identity: urls for topic in theirs.topics.values() for identity, urls in topic.brokers.items()}
        if not recorded:
            return default

        members = [member for broker in self.layout.brokers for member in broker.members]
        if any(masked(member.url) in urls for member in members for urls in recorded.values()):
            return True
        return any([await identify(member) in recorded for member in members])


def _describe(severity: Severity, tables: TableSet, rows: Counter[str], why: str, fix: str) -> Finding:
    counts = ", ".join(
        f"{'at least ' if count >= MAX_COUNT else ''}{format_count(count, noun)}" for noun, count in rows.items()
    )
    problem = f"this application does not use them, but they have its rows: {counts}"
    finding = Finding(severity, f"tables {tables.label}", "rows", counts, "none", why, fix, problem=problem)
    return with_code(finding, Code.STRANDED_ROWS)
