"""Runs the read-only checks of a deployment, for the status, the audit, the gauges and the dashboard."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from reliamq.parts._acceptance import apply_acceptance
from reliamq.parts._finding_codes import Code, with_code
from reliamq.runtime.errors import summarize_error
from reliamq.spi import ConfigurationError, Finding, NotPermitted, Severity, StoreUnavailable, TopicSpec
from reliamq.stores import Databases
from reliamq.stores.pauses import Paused

__all__ = ["Check", "CheckContext", "ListChecks", "read_findings", "read_pauses", "run_checks"]

TIMEOUT_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class Check:
    """One check.

    Attributes:
        name: The subject of the finding that reports a failure of the check. It is part of that finding's name in
            `accepted_findings`, so it must not change.
        run: Returns the findings. It may raise the errors of the servers that it reads.
    """

    name: str
    run: Callable[[], Awaitable[Sequence[Finding]]]


@dataclass(frozen=True, slots=True)
class CheckContext:
    """What the caller of the checks already has.

    Attributes:
        databases: The application's databases.
        paused: Its paused groups, as far as they are known.
        unavailable_brokers: The names of the brokers to skip, because their errors are already reported.
        is_audit: Whether the caller also audits the brokers, and may not have loaded the application.
    """

    databases: Databases
    paused: Mapping[str, Paused] = field(default_factory=dict)
    unavailable_brokers: Collection[str] = ()
    is_audit: bool = False


ListChecks = Callable[[CheckContext], Iterable[Check]]


async def run_checks(list_checks: ListChecks, context: CheckContext) -> Sequence[Finding]:
    """Run the checks in order, and apply the setting `accepted_findings`. A check that fails becomes a finding."""
    findings: list[Finding] = []
    for check in list_checks(context):
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                findings += await check.run()
        except Exception as error:  # the other checks and the rest of the status do not depend on this one
            findings.append(_describe_failure(check, error))
    return apply_acceptance(findings, context.databases.settings.accepted_findings)


async def read_findings(list_checks: ListChecks, specs: Sequence[TopicSpec], databases: Databases) -> Sequence[Finding]:
    """Run the checks for a caller that has not read the paused groups."""
    return await run_checks(list_checks, CheckContext(databases, await read_pauses(specs, databases) or {}))


async def read_pauses(specs: Sequence[TopicSpec], databases: Databases) -> Mapping[str, Paused] | None:
    """Return the paused groups, or None if they cannot be read."""
    if databases.settings.database is None:
        return {}

    from reliamq.database.sqlite.configuration import missing_file  # these load SQLAlchemy
    from reliamq.stores.lock_table.pauses import SqlPauses

    engine = await databases.main_engine("pausing a group")
    groups = sorted({group.name for spec in specs for group in spec.groups})
    try:
        return {} if missing_file(engine) else await SqlPauses(engine, databases.settings.tables).read(groups)
    except NotPermitted, ConfigurationError, StoreUnavailable:  # the checks report an outage of the database
        return None


def _describe_failure(check: Check, error: Exception) -> Finding:
    why = f"It failed: {summarize_error(error)}."
    fix = "Check again when the server is available."
    problem = "the check is incomplete"
    finding = Finding(Severity.UNSEEN, check.name, "the check", "incomplete", "complete", why, fix, problem=problem)
    return with_code(finding, Code.FAILED_CHECK)
