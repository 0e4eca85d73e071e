"""Lists the read-only checks of the deployment state."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

from reliamq.deployment.state.checks.embedded_brokers import inspect_embedded_brokers
from reliamq.deployment.state.checks.former_brokers import describe_former_brokers, find_former_brokers
from reliamq.deployment.state.checks.former_names import find_former_names
from reliamq.deployment.state.checks.moved_topics import find_moved_topics
from reliamq.deployment.state.checks.partitions import PartitionCheck
from reliamq.deployment.state.checks.removed_handlers import find_removed_handlers
from reliamq.deployment.state.checks.retired_groups import find_retired_groups
from reliamq.deployment.state.checks.sharing import find_shared_groups
from reliamq.deployment.state.checks.starts import describe_ignored_start, find_ignored_starts
from reliamq.deployment.state.layout import Layout
from reliamq.monitoring import Check, CheckContext
from reliamq.settings.brokers import DEFAULT_BROKER
from reliamq.spi import Finding
from reliamq.stores.progress_table.deployment_state import DeploymentState

__all__ = ["list_checks"]


def list_checks(layout: Layout, context: CheckContext, partitions: PartitionCheck) -> Iterator[Check]:
    """Yield the checks, which must run in this order."""
    skipped = context.unavailable_brokers
    layout.brokers = [broker for broker in layout.brokers if (broker.name or DEFAULT_BROKER) not in skipped]
    lacks_application = context.is_audit and not layout.specs  # every name would look like a former one
    if not layout.brokers or lacks_application:
        return

    databases = context.databases
    state = DeploymentState()

    async def read_state() -> Sequence[Finding]:
        nonlocal state
        from reliamq.group_catalog.storage import DeploymentStore

        state = await DeploymentStore(databases).read()
        return []

    async def check_brokers() -> Sequence[Finding]:
        former = await inspect_embedded_brokers(await find_former_brokers(layout, state))
        return await describe_former_brokers(layout, databases, former)

    async def check_names() -> Sequence[Finding]:
        return (await find_former_names(layout, state, databases, time.time())).findings

    async def check_tables() -> Sequence[Finding]:
        from reliamq.deployment.state.checks.other_tables import find_stranded_rows

        return await find_stranded_rows(layout, state, databases)

    async def check_starts() -> Sequence[Finding]:
        return [describe_ignored_start(group) for group in await find_ignored_starts(layout)]

    if databases.has_outbox:
        yield Check("earlier deployments", read_state)
        yield Check("former brokers", check_brokers)
        yield Check("former names", check_names)
        yield Check("other tables", check_tables)
        yield Check("removed handlers", lambda: find_removed_handlers(layout, databases))
    if databases.settings.database is not None:
        yield Check("shared groups", lambda: find_shared_groups(layout, databases))
    yield Check("moved topics", lambda: find_moved_topics(layout))
    yield Check("retired groups", lambda: find_retired_groups(layout, context.paused))
    yield Check("start positions", check_starts)
    if not context.is_audit:  # the audit of a broker has these findings already
        yield Check("partitions", lambda: partitions.run(layout))
