"""The audit: reads the settings of the live cluster that keep messages safe, and reports the unsafe ones (S2).

It changes nothing.  A setting that cannot be read is reported too, and never counts as safe.  The audit asks the
management API first.  If that does not answer, it asks by AMQP, which can tell less.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from itertools import chain
from shlex import quote
from typing import TypeVar

from aiormq.connection import Connection

from reliamq.parts.rules import Audit
from reliamq.spi import Durability, Finding, Foreign, Severity, TopicSpec
from reliamq_rabbitmq.audit import rules
from reliamq_rabbitmq.audit.foreign import judge_source
from reliamq_rabbitmq.audit.judging import OWN, Judge
from reliamq_rabbitmq.audit.management import Management, ManagementError, open_management
from reliamq_rabbitmq.audit.probing import MISSING, probe
from reliamq_rabbitmq.audit.values import View
from reliamq_rabbitmq.catalog import names
from reliamq_rabbitmq.catalog.foreign import source_exists
from reliamq_rabbitmq.catalog.topology import count_shares, exchange_exists
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.connection import version_of

__all__ = ["audit"]

T = TypeVar("T")
PAUSE_SECONDS = 0.5
WITHOUT_FLAG = (3, 12)
"""Since that version the feature flag stream_queue cannot be off."""


async def audit(connection: Connection, settings: RabbitmqSettings, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
    """Return what is not safe about the cluster, this client, and these topics with their groups.

    Raises the errors in `wire.connection.FAILURES`, and ConfigurationError for names that RabbitMQ does not allow.
    """
    names.check_specs(topics)
    async with open_management(settings) as management:
        return await _Audit(connection, settings, management).findings(topics)


class _Audit:
    def __init__(
        self, connection: Connection, settings: RabbitmqSettings, management: Management | ManagementError
    ) -> None:
        self._connection, self._settings, self._management = connection, settings, management
        self._unseen: dict[str, ManagementError] = {}

    async def findings(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Judge everything, and return each finding once."""
        nodes, policies = await self._seen(Management.nodes, "nodes"), await self._seen(Management.policies, "policies")
        judge = Judge(self._settings, version_of(self._connection), nodes, policies or ())
        view = await self._view(topics)
        common = judge.audit(max((spec.durability for spec in topics), default=Durability.REPLICATED), f"^{OWN}")
        judge.cluster(common)
        if judge.version < WITHOUT_FLAG:
            is_on = await self._seen(partial(Management.has_flag, name="stream_queue"), rules.STREAM_QUEUE)
            common.check(rules.CLUSTER, {f"cluster {self._settings.url}": {rules.STREAM_QUEUE: is_on}})
        of_topics = await self._topics(judge, topics, view)
        if view is not None:
            judge.own_queues(common, view)
        by_cause: dict[tuple[str, str], list[str]] = {}
        for what, error in self._unseen.items():
            by_cause.setdefault((error.detail, error.fix), []).append(what)
        for (detail, fix), things in by_cause.items():
            common.unseen(f"cluster {self._settings.url}", ", ".join(things), f"not seen ({detail})", fix)
        return list(dict.fromkeys(chain(common.findings, *of_topics)))

    # --- the management API ----------------------------------------------------------------------------------------

    async def _seen(self, ask: Callable[[Management], Awaitable[T]], what: str) -> T | None:
        """Return what `ask` gets from the management API; if it fails, report `what` as unseen and return None."""
        try:
            if isinstance(self._management, ManagementError):
                raise self._management
            return await ask(self._management)
        except ManagementError as error:
            if not error.reached:
                self._management = error  # the next question would wait as long
            self._unseen.setdefault(what, error)
            return None

    async def _view(self, specs: Sequence[TopicSpec]) -> View | None:
        """Return what the API tells of these topics and of reliamq's own queues; None if some of it cannot be seen."""
        topics = [spec.name for spec in specs]
        exchanges = await self._seen(partial(Management.exchanges, parts=topics), "exchanges and their bindings")
        theirs = [spec.foreign.queue for spec in specs if spec.foreign and spec.foreign.queue]
        parts = [*(f"{topic}/" for topic in topics), *theirs, OWN]
        queues = await self._seen(partial(Management.queues, parts=parts), "queues and their members")
        if exchanges is None or queues is None:
            return None
        bindings = dict[str, frozenset[tuple[str, str]]]()
        for source in [names.DELAYS_OVER, *(name for name in exchanges if name.rpartition("@")[2] in topics)]:
            told = await self._seen(partial(Management.bindings, exchange=source), "exchanges and their bindings")
            if told is None:
                return None
            bindings[source] = told
        return View(exchanges, queues, bindings)

    # --- the topics ------------------------------------------------------------------------------------------------

    async def _topics(
        self, judge: Judge, topics: Sequence[TopicSpec], view: View | None
    ) -> Iterable[Sequence[Finding]]:
        found = {spec: await self._look_at(judge, spec, view) for spec in topics}
        losing = [spec for spec in topics if any(finding.severity is Severity.LOSES for finding in found[spec])]
        if losing:
            # Somebody may be declaring them at this moment, or their nodes have not all heard of it
            await asyncio.sleep(PAUSE_SECONDS)
            view = await self._view(losing)
            found |= {spec: await self._look_at(judge, spec, view) for spec in losing}
        return found.values()

    async def _look_at(self, judge: Judge, spec: TopicSpec, view: View | None) -> Sequence[Finding]:
        audit = judge.audit(spec.durability, f"(^|@){re.escape(spec.name)}/")
        if spec.foreign is not None:
            return await self._look_at_foreign(judge, audit, spec, spec.foreign, view)
        # AMQP is asked first: the API may be that of another cluster
        if not await self._exists(spec.name):
            audit.check(rules.TOPIC, {spec.name: {"declaration": MISSING}}, kind="topic")
        elif view is not None and spec.name in view.exchanges:
            judge.topic(audit, spec, view)
        else:
            if view is not None:
                found = f"it knows no such topic, at {self._settings.management[0]}"
                fix = "Set 'management_url' to the management API of the cluster that the messages go to."
                audit.unseen(f"topic {spec.name}", "management API", found, fix)
            await self._probe_topic(judge, audit, spec)
        return audit.findings

    async def _look_at_foreign(
        self, judge: Judge, audit: Audit, spec: TopicSpec, foreign: Foreign, view: View | None
    ) -> Sequence[Finding]:
        exists = await source_exists(self._connection, self._settings, spec.name, foreign)
        if exists and view is not None and (foreign.queue in view.queues or spec.name in view.exchanges):
            judge.foreign_groups(audit, spec, foreign, view)
        elif exists:
            await self._probe_topic(judge, audit, spec)
        return [*audit.findings, *judge_source(judge, spec, foreign, view, exists=exists)]

    # --- without the management API --------------------------------------------------------------------------------

    async def _probe_topic(self, judge: Judge, audit: Audit, spec: TopicSpec) -> None:
        topic, queues = spec.name, [] if spec.foreign else [names.facts_queue(spec.name)]
        for group in [group.name for group in spec.groups]:
            shares = await count_shares(self._connection, self._settings, topic, group)
            if shares and spec.foreign and spec.foreign.queue:
                queues.append(names.ledger_queue(topic, group, 0))
            elif not shares or not await self._exists(names.group_exchange(topic, group)):
                audit.check(rules.GROUP, {f"{group} of topic {topic}": {"declaration": MISSING}}, kind="group")
            else:
                queues += [names.share_queue(topic, group, share) for share in range(shares)]
                queues += [names.ledger_queue(topic, group, share) for share in range(shares)]
        arguments = names.quorum_arguments(self._settings.replicas)
        told = {quote(name): await probe(self._connection, self._settings, name, arguments) for name in queues}
        judge.probed(audit, told)

    async def _exists(self, exchange: str) -> bool:
        return await exchange_exists(self._connection, self._settings, exchange)
