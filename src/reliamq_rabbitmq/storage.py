"""Declares topics and groups on RabbitMQ.

Existing queues and exchanges are never weakened or deleted. Differences from the requested topology are reported (S1).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

from aiormq.exceptions import AMQPError, ChannelAccessRefused, ChannelLockedResource, ChannelPreconditionFailed

from reliamq.spi import Durability, Finding, Foreign, Severity, TopicSpec, return_topic
from reliamq_rabbitmq.audit.audit import AuditResult, audit
from reliamq_rabbitmq.audit.external import check_type
from reliamq_rabbitmq.audit.partitions import partition_findings
from reliamq_rabbitmq.catalog.declarations import Declarations
from reliamq_rabbitmq.catalog.external import check_external_options, check_external_topic
from reliamq_rabbitmq.catalog.facts import TopicFacts, lock_topic, merge_records, read_facts, write_facts
from reliamq_rabbitmq.catalog.group_declaration import declare_group
from reliamq_rabbitmq.catalog.names import check_specs, others_exchange, partition_queue
from reliamq_rabbitmq.catalog.propagation import wait_for_other_nodes
from reliamq_rabbitmq.catalog.topology import (
    PREDECLARED_EXCHANGE,
    count_partitions,
    exchange_exists,
    open_topology,
    unless_refused,
)
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import (
    LIMIT_REACHED,
    await_reply,
    open_connection,
    temporary_channel,
    translate_errors,
)

__all__ = ["RabbitmqStorage", "open_storage"]


class RabbitmqStorage:
    """Declares and audits topics on one cluster; see `reliamq.spi.Storage`."""

    def __init__(self, connection: Connection, settings: RabbitmqSettings, declarations: Declarations | None) -> None:
        self._connection = connection
        self._settings = settings
        self._declarations = declarations

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Create the topics and groups that are missing; see `reliamq.spi.Storage.declare`.

        Raises:
            ConfigurationError: A name is invalid on RabbitMQ, or an external topic is missing or unusable.
            NotPermitted: The user lacks a permission.
            BrokerUnavailable: The broker is at its queue limit, or has lost a topic and lacks the nodes for it.
        """
        check_external_options(topics)

        findings: list[Finding] = []
        for spec in topics:
            check_specs([spec])
            with translate_errors(self._settings, f"declaring topic {spec.name}", at_startup=True):
                try:
                    findings += await self._declare(spec)
                except ChannelPreconditionFailed as error:
                    if LIMIT_REACHED.search(str(error)):
                        raise
                    findings.append(_mismatch_finding(spec, error))
                else:
                    if self._declarations is not None:
                        self._declarations.remember(spec)
        return findings

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Report the broker's unsafe settings; see `reliamq.spi.Storage.audit`."""
        return (await self._audit(topics)).findings

    async def _audit(self, topics: Sequence[TopicSpec]) -> AuditResult:
        with translate_errors(self._settings, "auditing", at_startup=True):
            result = await audit(self._connection, self._settings, topics)

        if self._declarations is not None:
            self._declarations.note_audit(result.about_nodes)
        return result

    async def _declare(self, spec: TopicSpec) -> Sequence[Finding]:
        await self._check_cluster_after_loss(spec)
        if spec.foreign is not None:
            await self._declare_external(spec, spec.foreign)
            return ()

        facts = await self._declare_topic(spec)
        if self._declarations is not None:
            self._declarations.note_partitions(spec.name, facts.partitions)

        findings = list(_size_findings(spec, facts.max_message_bytes))
        for group in spec.groups:
            partitions = await self._declare_group(spec.name, group.name)
            findings += partition_findings(self._settings, spec, group.name, partitions)

        if complete := facts.incomplete.intersection(group.name for group in spec.groups):
            await write_facts(
                self._connection, self._settings, spec.name, facts.max_message_bytes, (), complete=complete
            )

        await self._check_permissions(spec)
        return findings

    async def _check_cluster_after_loss(self, spec: TopicSpec) -> None:
        """Guard the second declaration of a topic that is gone. Unlike at startup, no audit follows it."""
        if self._declarations is None or not self._declarations.has_topic(spec.name):
            return

        is_lost = self._declarations.is_lost(spec.name)
        if not is_lost and spec.foreign is None:
            is_lost = await unless_refused(exchange_exists(self._connection, self._settings, spec.name)) is False
        if is_lost and spec.durability >= Durability.REPLICATED:
            result = await self._audit([spec])
            self._declarations.require_enough_nodes(spec, result.about_nodes)

    async def _declare_external(self, spec: TopicSpec, external: Foreign) -> None:
        """Create the missing groups of an external topic, and change nothing else (C13)."""
        await check_external_topic(self._connection, self._settings, spec, external)
        if spec.groups:
            await check_type(self._settings, spec.name, external)
        for group in spec.groups:
            await self._declare_external_group(spec.name, group.name, external)

    async def _declare_external_group(self, topic: str, group: str, external: Foreign) -> None:
        try:
            is_new = not await count_partitions(self._connection, self._settings, topic, group)
        except ChannelAccessRefused:
            if await self._is_recorded(return_topic(topic), group):  # that topic has the same groups
                return
            raise

        try:
            async with open_topology(self._connection, self._settings) as topology:
                await topology.declare_external_group(topic, group, external)
        except ChannelAccessRefused:  # an existing group needs no configure permission
            if is_new:
                raise

        if is_new:
            await wait_for_other_nodes(self._connection)

    async def _declare_topic(self, spec: TopicSpec) -> TopicFacts:
        """Create a topic if it is missing, record its groups and its partition count, and return its record."""
        partitions = spec.partitions or 0
        groups = {group.name for group in spec.groups}
        try:
            async with open_topology(self._connection, self._settings) as topology:
                await topology.declare_topic(spec.name)
        except ChannelAccessRefused:  # an existing topic needs no configure permission
            facts = await read_facts(self._connection, self._settings, spec.name)
            if facts is None:
                raise
            if groups <= facts.groups and partitions <= facts.partitions:
                return facts

        return await write_facts(
            self._connection, self._settings, spec.name, spec.max_message_bytes, groups, partitions
        )

    async def _declare_group(self, topic: str, group: str) -> int:
        """Create a group if it is missing, and return how many partitions it has, or 0 if this user may not see it."""
        try:
            partitions = await count_partitions(self._connection, self._settings, topic, group)
        except ChannelAccessRefused:
            if await self._is_recorded(topic, group):
                return 0
            raise

        is_new = not partitions
        try:
            if is_new:
                async with lock_topic(self._connection, self._settings, topic) as (_, records):
                    facts = merge_records(records)
                    wanted = (facts and facts.partitions) or self._settings.lanes
                    partitions = await self._record_partition_count(topic, group, wanted)
            partitions = await declare_group(self._connection, self._settings, topic, group, partitions)
            if is_new:
                await wait_for_other_nodes(self._connection)
        except ChannelAccessRefused:
            # This exchange is declared last, so a group that has it is complete
            if not await exchange_exists(self._connection, self._settings, others_exchange(topic, group)):
                raise
        return partitions

    async def _is_recorded(self, topic: str, group: str) -> bool:
        """Return whether the topic's record shows a group as declared, for a user who may not look the group up."""
        facts = await read_facts(self._connection, self._settings, topic)
        return facts is not None and group in facts.groups - facts.incomplete

    async def _check_permissions(self, spec: TopicSpec) -> None:
        """Raise ChannelAccessRefused if this user may neither publish to the topic nor consume for any of its groups.

        Neither test request changes anything. Removing a binding that does not exist needs write permission on the
        topic. `basic.get` always fails on a queue with a single active consumer, but the error shows who may read.
        """
        refusals: list[str] = []
        for queue in ("", *(partition_queue(spec.name, group.name, 0) for group in spec.groups)):
            try:
                async with temporary_channel(self._connection, self._settings) as channel:
                    request: Awaitable[object]
                    if queue:
                        request = channel.basic_get(queue)
                    else:
                        request = channel.exchange_unbind(spec.name, PREDECLARED_EXCHANGE, "reliamq-asks")
                    await await_reply(request, self._settings.request_timeout_seconds)
                return
            except ChannelLockedResource:
                return
            except ChannelAccessRefused as refusal:
                if PREDECLARED_EXCHANGE in str(
                    refusal
                ):  # the user may write to the topic, and only lacks access to the other exchange
                    return
                refusals.append(str(refusal))

        raise ChannelAccessRefused(", and ".join(refusals))

    async def _record_partition_count(self, topic: str, group: str, partitions: int) -> int:
        """Store a new group's partition count on the broker, unless another process was first, and return the count."""
        if not await count_partitions(self._connection, self._settings, topic, group):
            async with open_topology(self._connection, self._settings) as topology:
                await topology.declare_partition_count(topic, group, partitions)

        # Read it back, because early versions write their count without taking the lock
        return await count_partitions(self._connection, self._settings, topic, group)


def _size_findings(spec: TopicSpec, limit: int) -> Sequence[Finding]:
    requested = spec.max_message_bytes
    if limit == requested:
        return ()

    if limit < requested:
        severity = Severity.RISKS
        why = "The topic was first declared with a lower limit, so larger messages are rejected."
        fix = "Drain and delete the topic's queue '/facts', and declare it again."
    else:
        severity = Severity.NOTE
        why = "The topic was first declared with a higher limit, and declaring never lowers it. Nothing is lost."
        fix = "Declare the topic with the same limit in every application that uses it."
    return [Finding(severity, f"topic {spec.name}", "max_message_bytes", str(limit), str(requested), why, fix, "S1")]


def _mismatch_finding(spec: TopicSpec, error: AMQPError) -> Finding:
    why = f"A queue or exchange exists with other arguments ({error}), so it may lose or reorder messages."
    queues = partition_queue(spec.name, "GROUP", 0)
    fix = f"Drain that queue (such as {queues}), delete it, and declare the topic again."
    return Finding(Severity.LOSES, f"topic {spec.name}", "queues", "different", "quorum queues", why, fix, "S1")


@asynccontextmanager
async def open_storage(
    settings: RabbitmqSettings, *, declarations: Declarations | None = None
) -> AsyncIterator[RabbitmqStorage]:
    """Connect for the `with` block, to declare and audit topics. Raises BrokerUnavailable or NotPermitted."""
    async with AsyncExitStack() as stack:
        with translate_errors(settings, "connecting", at_startup=True):
            connection = await stack.enter_async_context(open_connection(settings, "storage"))
        yield RabbitmqStorage(connection, settings, declarations)
