"""The audit: reads the live cluster's durability settings, and reports the unsafe ones (S2).

It changes nothing. A setting that cannot be read is reported too, and never counts as safe. The audit uses the
management API if it is available, and otherwise falls back to AMQP, which reveals less.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import chain
from shlex import quote
from typing import NamedTuple

from reliamq.parts.rules import Audit
from reliamq.spi import Durability, Finding, Foreign, Severity, TopicSpec
from reliamq_rabbitmq.audit import rules
from reliamq_rabbitmq.audit.checker import SHARED_QUEUE_PREFIX, Checker
from reliamq_rabbitmq.audit.external import check_source
from reliamq_rabbitmq.audit.management import ManagementClient, ManagementError
from reliamq_rabbitmq.audit.partitions import partition_findings
from reliamq_rabbitmq.audit.probe import MISSING, probe
from reliamq_rabbitmq.audit.values import TopologySnapshot
from reliamq_rabbitmq.catalog import names
from reliamq_rabbitmq.catalog.external import source_exists
from reliamq_rabbitmq.catalog.topology import all_exchanges_exist, count_partitions, exchange_exists, unless_refused
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.concurrency import map_concurrently
from reliamq_rabbitmq.wire.connection import version_of

__all__ = ["AuditResult", "audit"]

REFUSED_LOOKUP_FIX = "Give this user access to the management API, or run the audit as the user that declares."
RECHECK_DELAY_SECONDS = 0.5
STREAM_QUEUE_REQUIRED_SINCE = (3, 12)
"""From this version on, the feature flag `stream_queue` is always enabled."""


class AuditResult(NamedTuple):
    """The result of an audit.

    Attributes:
        findings: All findings.
        about_nodes: Those which say that the cluster has too few nodes, or that their number cannot be read.
    """

    findings: Sequence[Finding]
    about_nodes: Sequence[Finding]


async def audit(
    connection: Connection,
    settings: RabbitmqSettings,
    management: ManagementClient | ManagementError,
    topics: Sequence[TopicSpec],
    snapshot: TopologySnapshot | None = None,
) -> AuditResult:
    """Return the findings about the cluster, this client, and these topics with their groups.

    The topology is listed unless the caller has just done so, and passes it as `snapshot`. The client's errors
    (`wire.connection.CLIENT_ERRORS`) pass through.
    """
    return await _AuditRun(connection, settings, management).run(topics, snapshot)


class _AuditRun:
    def __init__(
        self, connection: Connection, settings: RabbitmqSettings, management: ManagementClient | ManagementError
    ) -> None:
        self._connection = connection
        self._settings = settings
        self._management = management
        self._unseen: dict[str, ManagementError] = {}
        self._existing: Collection[str] = ()  # topics that need no lookup of their own

    async def run(self, topics: Sequence[TopicSpec], snapshot: TopologySnapshot | None) -> AuditResult:
        """Run all checks, and return the findings without duplicates."""
        nodes = await self._fetch(ManagementClient.nodes, rules.NODES)
        policies = await self._fetch(ManagementClient.policies, "policies")
        checker = Checker(self._settings, version_of(self._connection), nodes, policies or ())
        snapshot = snapshot or await self._fetch_topology(topics)

        durability = max((spec.durability for spec in topics), default=Durability.REPLICATED)
        common = checker.start_audit(durability, f"^{SHARED_QUEUE_PREFIX}")
        checker.check_cluster(common)
        if checker.version < STREAM_QUEUE_REQUIRED_SINCE:
            is_enabled = await self._fetch(partial(ManagementClient.has_flag, name="stream_queue"), rules.STREAM_QUEUE)
            common.check(rules.CLUSTER, {f"cluster {self._settings.url}": {rules.STREAM_QUEUE: is_enabled}})

        topic_findings = await self._check_topics(checker, topics, snapshot)
        if snapshot is not None:
            checker.check_shared_queues(common, snapshot)

        about_nodes = [finding for finding in common.findings if finding.setting == rules.NODES]
        unseen = self._report_unseen(common)
        if rules.NODES in unseen:
            about_nodes.append(unseen[rules.NODES])
        return AuditResult(list(dict.fromkeys(chain(common.findings, *topic_findings))), about_nodes)

    def _report_unseen(self, audit: Audit) -> dict[str, Finding]:
        """Add one finding for each distinct failure of the management API, and return the finding of each subject."""
        by_cause: dict[tuple[str, str], list[str]] = {}
        for subject, error in self._unseen.items():
            by_cause.setdefault((error.detail, error.fix), []).append(subject)

        findings: dict[str, Finding] = {}
        for (detail, fix), subjects in by_cause.items():
            problem = f"the audit could not read its {', '.join(subjects)} ({detail})"
            audit.unseen(
                f"cluster {self._settings.url}", ", ".join(subjects), f"not seen ({detail})", fix, problem=problem
            )
            findings |= dict.fromkeys(subjects, audit.findings[-1])
        return findings

    # --- the management API ----------------------------------------------------------------------------------------

    async def _fetch[T](self, request: Callable[[ManagementClient], Awaitable[T]], subject: str) -> T | None:
        """Run a request against the management API. If it fails, record `subject` as unseen and return None."""
        try:
            if isinstance(self._management, ManagementError):
                raise self._management
            return await request(self._management)
        except ManagementError as error:
            if not error.reached:
                self._management = error  # further requests would only time out too
            self._unseen.setdefault(subject, error)
            return None

    async def _fetch_topology(self, specs: Sequence[TopicSpec]) -> TopologySnapshot | None:
        """Return the topology of these topics and of the shared queues, or None if any of it cannot be read."""
        topics = [spec.name for spec in specs]
        exchanges = await self._fetch(partial(ManagementClient.exchanges, parts=topics), "exchanges and their bindings")
        external_queues = [spec.foreign.queue for spec in specs if spec.foreign and spec.foreign.queue]
        parts = [*(f"{topic}/" for topic in topics), *external_queues, SHARED_QUEUE_PREFIX]
        queues = await self._fetch(partial(ManagementClient.queues, parts=parts), "queues and their members")
        if exchanges is None or queues is None:
            return None

        bindings = await self._fetch(ManagementClient.bindings, "exchanges and their bindings")
        return None if bindings is None else TopologySnapshot.of(exchanges, queues, bindings)

    # --- the topics ------------------------------------------------------------------------------------------------

    async def _check_topics(
        self, checker: Checker, topics: Sequence[TopicSpec], snapshot: TopologySnapshot | None
    ) -> Iterable[Sequence[Finding]]:
        async def check(specs: Sequence[TopicSpec]) -> dict[TopicSpec, Sequence[Finding]]:
            check_topic = partial(self._check_topic, checker, snapshot=snapshot)
            return dict(zip(specs, await map_concurrently(self._connection, check_topic, specs), strict=True))

        own = {spec.name for spec in topics if spec.foreign is None}
        if await unless_refused(all_exchanges_exist(self._connection, self._settings, own)):
            self._existing = own

        found = await check(topics)
        losing = [spec for spec in topics if any(finding.severity is Severity.LOSES for finding in found[spec])]
        if losing:
            # Check again: another process may be declaring these topics, or the change has not reached all nodes
            await asyncio.sleep(RECHECK_DELAY_SECONDS)
            snapshot = await self._fetch_topology(losing)
            found |= await check(losing)
        return found.values()

    async def _check_topic(
        self, checker: Checker, spec: TopicSpec, snapshot: TopologySnapshot | None
    ) -> Sequence[Finding]:
        audit = checker.start_audit(spec.durability, f"(^|@){re.escape(spec.name)}/")
        if spec.foreign is not None:
            return await self._check_external_topic(checker, audit, spec, spec.foreign, snapshot)

        # Check existence over AMQP, because the management API may belong to another cluster
        is_listed = snapshot is not None and spec.name in snapshot.exchanges
        if await self._look_up(audit, f"topic {spec.name}", self._exists(spec.name), is_listed=is_listed) is False:
            audit.check(rules.TOPIC, {spec.name: {"declaration": MISSING}}, kind="topic")
        elif snapshot is not None and is_listed:
            checker.check_topic(audit, spec, snapshot)
        else:
            if snapshot is not None:
                found = f"the topic does not exist at {self._settings.management[0]}"
                fix = "Set 'management_url' to the management API of the cluster that reliamq connects to."
                problem = f"the management API at {self._settings.management[0]} does not know it"
                audit.unseen(f"topic {spec.name}", "management API", found, fix, problem=problem)
            await self._probe_topic(checker, audit, spec)
        return audit.findings

    async def _check_external_topic(
        self, checker: Checker, audit: Audit, spec: TopicSpec, external: Foreign, snapshot: TopologySnapshot | None
    ) -> Sequence[Finding]:
        is_listed = snapshot is not None and (external.queue in snapshot.queues or spec.name in snapshot.exchanges)
        lookup = source_exists(self._connection, self._settings, spec.name, external)
        exists = await self._look_up(audit, f"topic {spec.name}", lookup, is_listed=is_listed) is not False
        if exists and snapshot is not None and is_listed:
            checker.check_external_groups(audit, spec, external, snapshot)
        elif exists:
            await self._probe_topic(checker, audit, spec)
        return [*audit.findings, *check_source(checker, spec, external, snapshot, exists=exists)]

    # --- without the management API --------------------------------------------------------------------------------

    async def _probe_topic(self, checker: Checker, audit: Audit, spec: TopicSpec) -> None:
        topic = spec.name
        queues = [] if spec.foreign else [names.facts_queue(spec.name)]
        for group in [group.name for group in spec.groups]:
            lookup = count_partitions(self._connection, self._settings, topic, group)
            partitions = await self._look_up(audit, f"group {group} of topic {topic}", lookup)
            if partitions is None:
                continue

            audit.findings.extend(partition_findings(self._settings, spec, group, partitions))
            if partitions and spec.foreign and spec.foreign.queue:
                queues.append(names.ledger_queue(topic, group, 0))
            elif not partitions or not await self._exists(names.group_exchange(topic, group)):
                audit.check(rules.GROUP, {f"{group} of topic {topic}": {"declaration": MISSING}}, kind="group")
            else:
                queues += [names.partition_queue(topic, group, partition) for partition in range(partitions)]
                queues += [names.ledger_queue(topic, group, partition) for partition in range(partitions)]

        arguments = names.quorum_arguments(self._settings.replicas)
        observed = {quote(name): await probe(self._connection, self._settings, name, arguments) for name in queues}
        checker.check_probed_queues(audit, observed)

    async def _look_up[T](
        self, audit: Audit, subject: str, lookup: Awaitable[T], *, is_listed: bool = False
    ) -> T | None:
        """Run a lookup. If it is refused, return None, and report that unless the management API lists the subject."""
        result = await unless_refused(lookup)
        if result is None and not is_listed:
            problem = "this user has no permission to check it"
            audit.unseen(subject, "declaration", "not visible to this user", REFUSED_LOOKUP_FIX, problem=problem)
        return result

    async def _exists(self, exchange: str) -> bool:
        return exchange in self._existing or await exchange_exists(self._connection, self._settings, exchange)
