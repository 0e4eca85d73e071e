"""Declares topics and groups on RabbitMQ.

What exists is never weakened or deleted.  If it differs from what was asked for, that is reported (S1).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

from aiormq.connection import Connection
from aiormq.exceptions import AMQPError, ChannelAccessRefused, ChannelLockedResource, ChannelPreconditionFailed

from reliamq.spi import Finding, Foreign, GroupSpec, Severity, TopicSpec
from reliamq_rabbitmq.audit.audit import audit
from reliamq_rabbitmq.audit.foreign import check_type
from reliamq_rabbitmq.catalog.declarations import Declarations
from reliamq_rabbitmq.catalog.facts import alone_with_facts, read_limit, write_limit
from reliamq_rabbitmq.catalog.foreign import check_joinable, check_wishes
from reliamq_rabbitmq.catalog.names import check_specs, others_exchange, share_queue
from reliamq_rabbitmq.catalog.topology import count_shares, exchange_exists, open_topology
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.connection import answered, open_connection, reaching, short_channel, version_of

__all__ = ["RabbitmqStorage", "open_storage"]

NOT_LOWERED = "It was declared with more before, and declaring never lowers; nothing is lost."
ALIKE = "Declare it with what every user of it needs."
OTHER = "amq.fanout"
"""An exchange that every virtual host has."""
SLOW_BINDINGS, SPREAD_SECONDS = (4, 2), 2.0
"""Since that version a node may hear of a new binding some moments after the broker answered (RabbitMQ's documentation,
"Metadata store").  A message that is published there before that would not reach a new group.
"""


class RabbitmqStorage:
    """Declares and audits topics on one cluster; see `reliamq.spi.Storage`."""

    def __init__(self, connection: Connection, settings: RabbitmqSettings, declarations: Declarations | None) -> None:
        self._connection, self._settings = connection, settings
        self._declarations = declarations

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Create the topics and groups that are missing; see `reliamq.spi.Storage.declare`.

        Raises ConfigurationError for a name that RabbitMQ does not accept and for a foreign topic that is missing or
        cannot be used, and NotPermitted if this user lacks a right.
        """
        check_wishes(topics)
        findings: list[Finding] = []
        for spec in topics:
            check_specs([spec])
            with reaching(self._settings, f"declaring topic {spec.name}", starts=True):
                try:
                    findings += await self._declare(spec)
                except ChannelPreconditionFailed as error:
                    findings.append(_refused(spec, error))
                else:
                    if self._declarations is not None:
                        self._declarations.remember(spec)
        return findings

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Compare the live settings of the broker with what is safe; see `reliamq.spi.Storage.audit`."""
        with reaching(self._settings, "auditing", starts=True):
            return await audit(self._connection, self._settings, topics)

    async def _declare(self, spec: TopicSpec) -> Sequence[Finding]:
        if spec.foreign is not None:
            await self._join(spec, spec.foreign)
            return ()
        findings = list(_size_findings(spec, await self._declare_topic(spec)))
        for group in spec.groups:
            shares = await self._declare_group(spec.name, group.name)
            findings += _share_findings(spec, group, shares, self._settings.lanes)
        await self._check_use(spec)
        return findings

    async def _join(self, spec: TopicSpec, foreign: Foreign) -> None:
        """Create the missing groups of another program's topic, and change nothing else (C13)."""
        await check_joinable(self._connection, self._settings, spec, foreign)
        if spec.groups:
            await check_type(self._settings, spec.name, foreign)
        for group in spec.groups:
            await self._declare_foreign_group(spec.name, group.name, foreign)

    async def _declare_foreign_group(self, topic: str, group: str, foreign: Foreign) -> None:
        is_new = not await count_shares(self._connection, self._settings, topic, group)
        try:
            async with open_topology(self._connection, self._settings) as topology:
                await topology.foreign_group(topic, group, foreign)
        except ChannelAccessRefused:  # whoever may create nothing can still declare what exists
            if is_new:
                raise
        if is_new and version_of(self._connection) >= SLOW_BINDINGS:
            await asyncio.sleep(SPREAD_SECONDS)

    async def _declare_topic(self, spec: TopicSpec) -> int:
        """Create a topic if it is missing, and return the size limit of its messages in bytes."""
        try:
            async with open_topology(self._connection, self._settings) as topology:
                await topology.topic(spec.name)
            return await write_limit(self._connection, self._settings, spec.name, spec.max_message_bytes)
        except ChannelAccessRefused:  # whoever may create nothing can still declare what exists
            limit = await read_limit(self._connection, self._settings, spec.name)
            if limit is None:
                raise
            return limit

    async def _declare_group(self, topic: str, group: str) -> int:
        """Create a group if it is missing, and return how many shares it has."""
        pause = 0.0
        shares = await count_shares(self._connection, self._settings, topic, group)
        try:
            if not shares:
                async with alone_with_facts(self._connection, self._settings, topic):
                    shares = await self._mark_shares(topic, group)
                pause = SPREAD_SECONDS if version_of(self._connection) >= SLOW_BINDINGS else 0.0
            async with open_topology(self._connection, self._settings) as topology:
                await topology.group(topic, group, shares)
            await asyncio.sleep(pause)
        except ChannelAccessRefused:
            # This exchange is declared last, so a group that has it is complete
            if not await exchange_exists(self._connection, self._settings, others_exchange(topic, group)):
                raise
        return shares

    async def _check_use(self, spec: TopicSpec) -> None:
        """Raise ChannelAccessRefused if this user may neither publish to the topic nor receive for any group of it."""
        refusals = list[str]()
        for queue in ("", *(share_queue(spec.name, group.name, 0) for group in spec.groups)):
            try:
                async with short_channel(self._connection, self._settings) as channel:
                    # Neither request changes anything.  Removing a binding, even one that does not exist, needs the
                    # right to publish.  Getting a single message always fails, but the error tells who may read.
                    unbind, asks = channel.exchange_unbind, "reliamq-asks"
                    asking: Awaitable[object] = channel.basic_get(queue) if queue else unbind(spec.name, OTHER, asks)
                    await answered(asking, self._settings.request_timeout_seconds)
                return
            except ChannelLockedResource:
                return
            except ChannelAccessRefused as refusal:
                if OTHER in str(refusal):  # the user may write to the topic, and not read the other exchange
                    return
                refusals.append(str(refusal))
        raise ChannelAccessRefused(", and ".join(refusals))

    async def _mark_shares(self, topic: str, group: str) -> int:
        """Store on the broker how many shares a new group has, and return the number."""
        if not await count_shares(self._connection, self._settings, topic, group):  # no other process was quicker
            async with open_topology(self._connection, self._settings) as topology:
                await topology.mark(topic, group, self._settings.lanes)
        return await count_shares(self._connection, self._settings, topic, group)  # early versions take no turns


def _size_findings(spec: TopicSpec, limit: int) -> Sequence[Finding]:
    asked = spec.max_message_bytes
    if limit == asked:
        return ()
    severity, why, fix = Severity.NOTE, NOT_LOWERED, ALIKE
    if limit < asked:
        severity = Severity.RISKS
        why = "It was declared with less before; larger messages are rejected."
        fix = "Drain and delete the topic's queue '/facts', and declare it again."
    return [Finding(severity, f"topic {spec.name}", "max_message_bytes", str(limit), str(asked), why, fix, "S1")]


def _share_findings(spec: TopicSpec, group: GroupSpec, shares: int, asked: int) -> Sequence[Finding]:
    if shares == asked:
        return ()
    why = "So many workers of it can share the topic; nothing is lost."
    fix = "Set 'lanes' to what is there: more of them would put keys out of order."
    subject = f"group {group.name} of topic {spec.name}"
    return [Finding(Severity.NOTE, subject, "lanes", str(shares), str(asked), why, fix, "S1")]


def _refused(spec: TopicSpec, error: AMQPError) -> Finding:
    why = f"The broker has it otherwise ({error}), so that it may lose messages or keep no order."
    queues = share_queue(spec.name, "GROUP", 0)
    fix = f"Have the messages of that queue handled ({queues} and the like), delete it, and declare the topic again."
    return Finding(Severity.LOSES, f"topic {spec.name}", "queues", "otherwise", "quorum queues", why, fix, "S1")


@asynccontextmanager
async def open_storage(
    settings: RabbitmqSettings, *, declarations: Declarations | None = None
) -> AsyncIterator[RabbitmqStorage]:
    """Connect for the `with` block, to declare and audit topics.  Raises BrokerUnavailable, NotPermitted."""
    async with AsyncExitStack() as stack:
        with reaching(settings, "connecting", starts=True):
            connection = await stack.enter_async_context(open_connection(settings, "storage"))
        yield RabbitmqStorage(connection, settings, declarations)
