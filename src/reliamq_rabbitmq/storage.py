"""Declares topics and groups on RabbitMQ.

Existing queues and exchanges are never weakened or deleted. Differences from the requested topology are reported (S1).

The nodes need time to save new queues, and then to learn of new bindings. So all topics pass through each phase
together, and share both waits. A topic that the management API shows to be intact is not declared again.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass, field

from aiormq.exceptions import AMQPError, ChannelAccessRefused, ChannelLockedResource, ChannelPreconditionFailed
from pamqp.commands import Exchange

from reliamq.runtime.tasks import gather_all
from reliamq.spi import Durability, Finding, Severity, TopicSpec, return_topic
from reliamq_rabbitmq.audit.audit import AuditResult, audit
from reliamq_rabbitmq.audit.external import check_type
from reliamq_rabbitmq.audit.inventory import Inventory, take_inventory
from reliamq_rabbitmq.audit.management import ManagementClient, ManagementError, open_management
from reliamq_rabbitmq.audit.partitions import partition_findings
from reliamq_rabbitmq.catalog.declarations import Declarations
from reliamq_rabbitmq.catalog.external import check_external_options, check_external_topic
from reliamq_rabbitmq.catalog.facts import (
    TopicFacts,
    lock_topic,
    merge_records,
    peek_facts,
    read_facts,
    wait_for_queue,
    write_facts,
)
from reliamq_rabbitmq.catalog.group_declaration import bind_group
from reliamq_rabbitmq.catalog.names import check_specs, others_exchange, partition_queue
from reliamq_rabbitmq.catalog.propagation import wait_for_other_nodes, wait_for_queue_registration
from reliamq_rabbitmq.catalog.topology import (
    PREDECLARED_EXCHANGE,
    count_partitions,
    exchange_exists,
    open_topology,
    unless_refused,
)
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.concurrency import map_concurrently
from reliamq_rabbitmq.wire.connection import (
    LIMIT_REACHED,
    await_replies,
    await_reply,
    open_connection,
    temporary_channel,
    translate_errors,
)

__all__ = ["RabbitmqStorage", "open_storage"]

UNUSED_KEY = "reliamq-asks"
"""The key of a binding that never exists."""
PERMISSION_CHANNELS = 4
"""Each permission check is a write to the metadata store, and a channel waits for one write at a time."""


@dataclass(slots=True)
class _Progress:
    """What the earlier phases of a topic's declaration pass to the later ones.

    Attributes:
        facts: The topic's record, unless the topic is external.
        partitions: The number of partitions of each group that this user may see. 0 for a new external group.
        unbound: The groups whose queues this user has declared, and has to bind.
        has_new_queues: Whether this process or another may have just created a queue.
        mismatch: Set if a queue or exchange has other arguments, which ends the topic's declaration.
    """

    spec: TopicSpec
    facts: TopicFacts | None = None
    partitions: dict[str, int] = field(default_factory=dict)
    unbound: list[str] = field(default_factory=list)
    has_new_queues: bool = False
    has_new_groups: bool = False
    mismatch: Finding | None = None


class RabbitmqStorage:
    """Declares and audits topics on one cluster; see `reliamq.spi.Storage`."""

    def __init__(self, connection: Connection, settings: RabbitmqSettings, declarations: Declarations | None) -> None:
        self._connection = connection
        self._settings = settings
        self._declarations = declarations
        self._management: ManagementClient | ManagementError | None = None
        self._inventory: Inventory | None = None  # of the last declaration, until an audit has used it
        self._stack = AsyncExitStack()

    async def aclose(self) -> None:
        """Close the client of the management API."""
        await self._stack.aclose()

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Create the topics and groups that are missing; see `reliamq.spi.Storage.declare`.

        Raises:
            ConfigurationError: A name is invalid on RabbitMQ, or an external topic is missing or unusable.
            NotPermitted: The user lacks a permission.
            BrokerUnavailable: The broker is at its queue limit, or has lost a topic and lacks the nodes for it.
        """
        check_external_options(topics)
        check_specs(topics)
        self._inventory = None
        inventory = await self._take_inventory(topics)
        intact = {} if inventory is None else inventory.intact
        progress = [_Progress(spec, partitions=dict(intact.get(spec.name, {}))) for spec in topics]

        if unchanged := [topic for topic in progress if topic.spec.name in intact]:
            await gather_all([self._run_phase(self._confirm_facts, unchanged), self._check_permissions(unchanged)])
        if changed := [topic for topic in progress if topic.spec.name not in intact]:
            await self._declare_in_phases(changed)
        else:
            self._inventory = inventory

        for topic in progress:
            self._remember(topic)
        return [finding for topic in progress for finding in self._findings_of(topic)]

    async def _declare_in_phases(self, progress: Sequence[_Progress]) -> None:
        await self._run_phase(self._declare_queues, progress)
        if any(topic.has_new_queues for topic in progress):
            await wait_for_queue_registration()

        await self._run_phase(self._declare_bindings, progress)
        if any(topic.has_new_queues or topic.has_new_groups for topic in progress):
            await wait_for_other_nodes(self._connection)

        own = [topic for topic in progress if topic.facts is not None and topic.mismatch is None]
        await self._run_phase(self._mark_complete, own)
        await self._check_permissions(own)

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Report the broker's unsafe settings; see `reliamq.spi.Storage.audit`."""
        return (await self._audit(topics)).findings

    async def _audit(self, topics: Sequence[TopicSpec]) -> AuditResult:
        check_specs(topics)
        snapshot = None if self._inventory is None else self._inventory.snapshot_for(topics)
        self._inventory = None
        with translate_errors(self._settings, "auditing", at_startup=True):
            result = await audit(self._connection, self._settings, await self._get_management(), topics, snapshot)

        if self._declarations is not None:
            self._declarations.note_audit(result.about_nodes)
        return result

    async def _get_management(self) -> ManagementClient | ManagementError:
        """Connect to the management API only once, because behind a firewall, each attempt takes seconds."""
        if self._management is None:
            self._management = await self._stack.enter_async_context(open_management(self._settings))
        return self._management

    async def _take_inventory(self, topics: Sequence[TopicSpec]) -> Inventory | None:
        topics = [spec for spec in topics if spec.foreign is None]
        if self._declarations is not None:
            topics = [spec for spec in topics if not self._declarations.is_lost(spec.name)]

        with translate_errors(self._settings, "reading the topology", at_startup=True):
            if not topics or isinstance(management := await self._get_management(), ManagementError):
                return None
            return await take_inventory(self._connection, self._settings, management, topics)

    async def _run_phase(self, phase: Callable[[_Progress], Awaitable[None]], topics: Sequence[_Progress]) -> None:
        async def run(topic: _Progress) -> None:
            with translate_errors(self._settings, f"declaring topic {topic.spec.name}", at_startup=True):
                try:
                    await phase(topic)
                except ChannelPreconditionFailed as error:
                    if LIMIT_REACHED.search(str(error)):
                        raise
                    topic.mismatch = _mismatch_finding(topic.spec, error)

        # In random order, so that processes which start together do not all wait for the same topic's lock
        remaining = [topic for topic in topics if topic.mismatch is None]
        await map_concurrently(self._connection, run, random.sample(remaining, len(remaining)))

    async def _confirm_facts(self, topic: _Progress) -> None:
        """Read the record of an intact topic, and write it only if necessary."""
        spec = topic.spec
        groups = topic.partitions.keys()
        partitions = spec.partitions or 0

        topic.facts = await peek_facts(self._connection, self._settings, spec.name)
        if topic.facts is None or not topic.facts.covers(groups, partitions):
            topic.facts = await write_facts(
                self._connection, self._settings, spec.name, spec.max_message_bytes, groups, partitions, complete=groups
            )

    async def _declare_queues(self, topic: _Progress) -> None:
        spec = topic.spec
        await self._check_cluster_after_loss(spec)
        if spec.foreign is None:
            topic.facts = await self._declare_topic(spec)
        else:  # only its groups are created, and nothing else is changed (C13)
            await check_external_topic(self._connection, self._settings, spec, spec.foreign)
            if spec.groups:
                await check_type(self._settings, spec.name, spec.foreign)

        for group in [group.name for group in spec.groups]:
            try:
                topic.partitions[group] = await count_partitions(self._connection, self._settings, spec.name, group)
            except ChannelAccessRefused:
                # An external topic has no record, but its return topic has the same groups
                if not await self._is_recorded(return_topic(spec.name) if spec.foreign else spec.name, group):
                    raise
            else:
                async with self._allow_refusal_if_declared(topic, group):
                    await self._declare_group_queues(topic, group)

    async def _declare_group_queues(self, topic: _Progress, group: str) -> None:
        name = topic.spec.name
        external = topic.spec.foreign
        is_new = not topic.partitions[group]
        if is_new and external is None:
            async with lock_topic(self._connection, self._settings, name) as (_, records):
                facts = merge_records(records)
                wanted = (facts and facts.partitions) or self._settings.lanes
                topic.partitions[group] = await self._record_partition_count(name, group, wanted)

        async with open_topology(self._connection, self._settings) as topology:
            if external is None:
                topic.has_new_queues |= await topology.declare_partitions(name, [group], topic.partitions[group])
            else:
                topic.has_new_queues |= await topology.declare_external_queues(name, group, external)

        topic.has_new_groups |= is_new
        topic.unbound.append(group)

    async def _declare_bindings(self, topic: _Progress) -> None:
        spec = topic.spec
        for group in topic.unbound:
            async with self._allow_refusal_if_declared(topic, group):
                if spec.foreign is None:
                    topic.partitions[group] = await bind_group(
                        self._connection, self._settings, spec.name, group, topic.partitions[group]
                    )
                else:
                    async with open_topology(self._connection, self._settings) as topology:
                        await topology.declare_external_routes(spec.name, group, spec.foreign)

    @asynccontextmanager
    async def _allow_refusal_if_declared(self, topic: _Progress, group: str) -> AsyncIterator[None]:
        """A group that is completely declared needs no configure permission."""
        try:
            yield
        except ChannelAccessRefused:
            if topic.spec.foreign is not None:
                is_complete = topic.partitions[group] > 0
            else:
                last_exchange = others_exchange(topic.spec.name, group)
                is_complete = await exchange_exists(self._connection, self._settings, last_exchange)
            if not is_complete:
                raise

    async def _mark_complete(self, topic: _Progress) -> None:
        spec = topic.spec
        facts = topic.facts
        if facts is not None and (complete := facts.incomplete.intersection(group.name for group in spec.groups)):
            await write_facts(
                self._connection, self._settings, spec.name, facts.max_message_bytes, (), complete=complete
            )

    def _remember(self, topic: _Progress) -> None:
        if self._declarations is not None and topic.mismatch is None:
            self._declarations.remember(topic.spec, topic.facts, topic.partitions)

    def _findings_of(self, topic: _Progress) -> Sequence[Finding]:
        if topic.mismatch is not None:
            return [topic.mismatch]
        if topic.facts is None:
            return ()

        findings = list(_size_findings(topic.spec, topic.facts.max_message_bytes))
        for group, partitions in topic.partitions.items():
            findings += partition_findings(self._settings, topic.spec, group, partitions)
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

    async def _declare_topic(self, spec: TopicSpec) -> TopicFacts:
        """Create a topic if it is missing, record its groups and its partition count, and return its record."""
        partitions = spec.partitions or 0
        groups = {group.name for group in spec.groups}
        try:
            async with open_topology(self._connection, self._settings) as topology:
                await topology.declare_topic(spec.name)
            await wait_for_queue(self._connection, self._settings, spec.name)
        except ChannelAccessRefused:  # an existing topic needs no configure permission
            facts = await read_facts(self._connection, self._settings, spec.name)
            if facts is None:
                raise
            if groups <= facts.groups and partitions <= facts.partitions:
                return facts

        return await write_facts(
            self._connection, self._settings, spec.name, spec.max_message_bytes, groups, partitions
        )

    async def _is_recorded(self, topic: str, group: str) -> bool:
        """Return whether the topic's record shows a group as declared, for a user who may not look the group up."""
        facts = await read_facts(self._connection, self._settings, topic)
        return facts is not None and group in facts.groups - facts.incomplete

    async def _check_permissions(self, topics: Sequence[_Progress]) -> None:
        names = [topic.spec.name for topic in topics]
        batches = [names[start::PERMISSION_CHANNELS] for start in range(min(PERMISSION_CHANNELS, len(names)))]
        if not all(await map_concurrently(self._connection, self._may_publish, batches)):
            await self._run_phase(self._require_access, topics)

    async def _may_publish(self, topics: Sequence[str]) -> bool:
        """Return True if one round trip shows that this user may publish to all topics; see `_require_access`."""
        requests = [Exchange.Unbind(destination=topic, source=topic, routing_key=UNUSED_KEY) for topic in topics]
        with translate_errors(self._settings, "checking permissions", at_startup=True):
            try:
                async with temporary_channel(self._connection, self._settings) as channel:
                    await await_replies(channel, requests, self._settings.request_timeout_seconds)
            except ChannelAccessRefused:
                return False
        return True

    async def _require_access(self, topic: _Progress) -> None:
        """Raise ChannelAccessRefused if this user may neither publish to the topic nor consume for any of its groups.

        Neither test request changes anything. Removing a binding that does not exist needs write permission on the
        topic. `basic.get` always fails on a queue with a single active consumer, but the error shows who may read.
        """
        spec = topic.spec
        refusals: list[str] = []
        for queue in ("", *(partition_queue(spec.name, group.name, 0) for group in spec.groups)):
            try:
                async with temporary_channel(self._connection, self._settings) as channel:
                    request: Awaitable[object]
                    if queue:
                        request = channel.basic_get(queue)
                    else:
                        request = channel.exchange_unbind(spec.name, PREDECLARED_EXCHANGE, UNUSED_KEY)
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
    problem = "its queues or exchanges differ from those that reliamq declares"
    return Finding(
        Severity.LOSES, f"topic {spec.name}", "queues", "different", "quorum queues", why, fix, "S1", problem=problem
    )


@asynccontextmanager
async def open_storage(
    settings: RabbitmqSettings, *, declarations: Declarations | None = None
) -> AsyncIterator[RabbitmqStorage]:
    """Connect for the `with` block, to declare and audit topics. Raises BrokerUnavailable or NotPermitted."""
    async with AsyncExitStack() as stack:
        with translate_errors(settings, "connecting", at_startup=True):
            connection = await stack.enter_async_context(open_connection(settings, "storage"))
        yield await stack.enter_async_context(aclosing(RabbitmqStorage(connection, settings, declarations)))
