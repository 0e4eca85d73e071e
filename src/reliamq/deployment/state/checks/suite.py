"""Runs the read-only checks, for the status, the audit and the dashboard."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence

from reliamq.deployment.state.checks.former_brokers import describe_former_brokers, find_former_brokers
from reliamq.deployment.state.checks.former_names import find_former_names
from reliamq.deployment.state.checks.moved_topics import find_moved_topics
from reliamq.deployment.state.checks.partitions import PartitionCheck
from reliamq.deployment.state.checks.removed_handlers import find_removed_handlers
from reliamq.deployment.state.checks.retired_groups import find_retired_groups
from reliamq.deployment.state.checks.sharing import find_shared_groups
from reliamq.deployment.state.checks.starts import describe_ignored_start, find_ignored_starts
from reliamq.deployment.state.layout import Layout
from reliamq.runtime.errors import summarize_error
from reliamq.spi import Finding, Severity
from reliamq.stores import Databases
from reliamq.stores.pauses import Paused
from reliamq.stores.progress_table.deployment_state import DeploymentState

__all__ = ["run_checks"]

TIMEOUT_SECONDS = 60.0

Check = Callable[[], Awaitable[Sequence[Finding]]]


async def run_checks(
    layout: Layout, databases: Databases, paused: Mapping[str, Paused], partitions: PartitionCheck | None
) -> Sequence[Finding]:
    """Return all findings. A check that fails becomes a finding too.

    Args:
        layout: The application.
        databases: Its databases.
        paused: Its paused groups, as far as they are known.
        partitions: None to leave out the findings about partitions, which the audit of a broker has already.
    """
    state = DeploymentState()

    async def read_state() -> Sequence[Finding]:
        nonlocal state
        from reliamq.group_catalog.storage import DeploymentStore

        state = await DeploymentStore(databases).read()
        return []

    async def check_brokers() -> Sequence[Finding]:
        former = await find_former_brokers(layout, state)
        return await describe_former_brokers(layout, databases, former)

    async def check_names() -> Sequence[Finding]:
        return (await find_former_names(layout, state, databases, time.time())).findings

    async def check_tables() -> Sequence[Finding]:
        from reliamq.deployment.state.checks.other_tables import find_stranded_rows

        return await find_stranded_rows(layout, state, databases)

    async def check_starts() -> Sequence[Finding]:
        return [describe_ignored_start(group) for group in await find_ignored_starts(layout)]

    checks: dict[str, Check] = {}
    if databases.has_outbox:
        checks = {"earlier deployments": read_state, "former brokers": check_brokers, "former names": check_names}
        checks["other tables"] = check_tables
        checks["removed handlers"] = lambda: find_removed_handlers(layout, databases)
    if databases.settings.database is not None:
        checks["shared groups"] = lambda: find_shared_groups(layout, databases)
    checks["moved topics"] = lambda: find_moved_topics(layout)
    checks["retired groups"] = lambda: find_retired_groups(layout, paused)
    checks["start positions"] = check_starts
    if partitions is not None:
        checks["partitions"] = lambda: partitions.run(layout)

    return await _run_in_order(checks)


async def _run_in_order(checks: Mapping[str, Check]) -> Sequence[Finding]:
    findings: list[Finding] = []
    for name, check in checks.items():
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                findings += await check()
        except Exception as error:  # the rest of the status does not depend on these checks
            why = f"It failed: {summarize_error(error)}."
            fix = "Check again when the server is available."
            problem = "the check is incomplete"
            findings.append(
                Finding(Severity.UNSEEN, name, "the check", "incomplete", "complete", why, fix, problem=problem)
            )
    return findings
