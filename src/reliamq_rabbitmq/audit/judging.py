"""Applies the audit's rules to what a cluster has told of itself.  Nothing here asks the cluster."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from shlex import quote

from reliamq.parts.rules import Audit, Rule, names_of
from reliamq.spi import Durability, Foreign, TopicSpec
from reliamq_rabbitmq.audit import rules, values
from reliamq_rabbitmq.audit.management import Declared, Node, OperatorPolicy, Policy
from reliamq_rabbitmq.catalog import names
from reliamq_rabbitmq.settings import RabbitmqSettings

__all__ = ["OWN", "Judge"]

OWN = "reliamq."
"""How the names of reliamq's own queues begin."""
MEMBERS_UNTOLD = "Look yourself: rabbitmq-queues quorum_status QUEUE"
NODES_UNTOLD = "Ask again in some seconds, or look yourself: rabbitmq-diagnostics status"
QUEUES_UNTOLD = "Let this user configure reliamq's queues, or see the management API."
LOOK = "Look yourself: rabbitmqctl eval 'application:get_env(rabbit, {}).'"
WITHOUT_PARTITIONS = (4, 3)
"""Since that version there is no setting for what a node does when it has lost sight of others."""


@dataclass(frozen=True, slots=True)
class Judge:
    """Judges a cluster and its topics by the rules of the audit."""

    settings: RabbitmqSettings
    version: tuple[int, ...]  # the RabbitMQ version of the node that answers; empty if it is not known
    nodes: Sequence[Node] | None  # all nodes of the cluster; None if the management API did not tell them
    policies: Sequence[Policy]

    def audit(self, durability: Durability, queues: str) -> Audit:
        """Begin an audit for topics of this durability.  queues: a regular expression for the names of their queues."""
        host, nodes = self.settings.virtual_host, [node.name for node in self.nodes or () if node.running]
        those = f"all --vhost-pattern {quote(f'^{re.escape(host)}$')} --queue-pattern {quote(queues)}"
        grow = " && ".join(f"rabbitmq-queues grow {node} {those}" for node in nodes[:3] or ["NODE"])
        return Audit(durability, host=f"-p {quote(host)}", grow=grow)

    # --- the cluster -----------------------------------------------------------------------------------------------

    def cluster(self, audit: Audit) -> None:
        """Judge the nodes and this client, and report the settings that no API tells."""
        settings, cluster = self.settings, f"cluster {self.settings.url}"
        is_readable = settings.username is not None and not settings.tls
        client = {"replicas": settings.replicas, "tls": "off" if is_readable else "on"}
        audit.check(rules.CLIENT, {"this client": client})
        if self.nodes is None:
            version = ".".join(map(str, self.version)) or None
            audit.check(rules.NODE, {"that answers": {"version": version}}, kind="node")
        else:
            away = values.listed(node.name for node in self.nodes if not node.running)
            audit.check(rules.CLUSTER, {cluster: {"nodes": len(self.nodes), "nodes that do not run": away}})
            told = {node.name: values.node_values(node) for node in self.nodes if node.running}
            audit.check(rules.NODE, told, kind="node", untold=NODES_UNTOLD)
        least = f"It must be at least {int(settings.ack_timeout_seconds * 1000)}, see 'ack_timeout_seconds'."
        audit.unseen(cluster, "consumer_timeout", "not told", f"{least} {LOOK.format('consumer_timeout')}")
        if self.version < WITHOUT_PARTITIONS:
            setting, least = "cluster_partition_handling", "It should be pause_minority, else groups may be forgotten."
            audit.unseen(cluster, setting, "not told", f"{least} {LOOK.format(setting)}")

    # --- topics ----------------------------------------------------------------------------------------------------

    def topic(self, audit: Audit, spec: TopicSpec, view: values.View) -> None:
        """Judge a topic, its groups and all their queues by what the management API tells of them."""
        topic, wanted = spec.name, [group.name for group in spec.groups]
        groups = dict.fromkeys([*wanted, *view.groups(topic)])
        told = {f"{name} of topic {topic}": view.group_values(topic, name, is_wanted=name in wanted) for name in groups}
        audit.check(rules.TOPIC, {topic: view.topic_values(topic)}, kind="topic")
        audit.check(rules.GROUP, told, kind="group")
        ours = [names.group_exchange(topic, group) for group in groups]
        self._exchanges(audit, [view.exchanges[topic]], "fanout")
        self._exchanges(audit, [view.exchanges[name] for name in ours if name in view.exchanges], "topic")
        facts = names.facts_queue(topic)
        its = [queue for name, queue in view.queues.items() if name == facts or name.partition("/")[0] in ours]
        self._queues(audit, its)

    def foreign_groups(self, audit: Audit, spec: TopicSpec, foreign: Foreign, view: values.View) -> None:
        """Judge the groups of another program's topic, and the exchanges and queues that reliamq made for them."""
        topic, groups = spec.name, [group.name for group in spec.groups]
        told = {f"{name} of topic {topic}": view.foreign_group_values(topic, name, foreign) for name in groups}
        audit.check(rules.GROUP, told, kind="group")
        ours = [names.group_exchange(topic, group) for group in groups]
        self._exchanges(audit, [view.exchanges[name] for name in ours if name in view.exchanges], "topic")
        self._queues(audit, [queue for name, queue in view.queues.items() if name.partition("/")[0] in ours])

    def own_queues(self, audit: Audit, view: values.View) -> None:
        """Judge the queues that reliamq has for all topics together, such as the one of dead letters."""
        expected = names.own_queues(self.settings.replicas)
        there = [queue for name, queue in view.queues.items() if name in expected]
        self._queues(audit, [queue for queue in there if queue.name == names.DEAD_LETTERS])
        waiting = [queue for queue in there if queue.name != names.DEAD_LETTERS]
        table = [*rules.WAITING, *rules.limits(self.settings)]
        self._check_queues(
            audit, waiting, table, lambda queue, _: {"arguments": values.arguments_of(queue, expected[queue.name])}
        )

    def probed(self, audit: Audit, told: Mapping[str, values.Values]) -> None:
        """Judge queues that the management API does not show, by what AMQP tells of each."""
        audit.check(rules.PROBED, told, kind="queue", untold=QUEUES_UNTOLD)
        audit.check(rules.MEMBERS, told, kind="queue")

    def _exchanges(self, audit: Audit, exchanges: Sequence[Declared], kind: str) -> None:
        """Judge how exchanges were declared, and the policies on them.  kind: the type that they should have."""
        told = {quote(exchange.name): values.exchange_values(exchange, kind) for exchange in exchanges}
        audit.check(rules.EXCHANGE, told, kind="exchange")
        for exchange in exchanges:
            for policy in values.in_effect(self.policies, exchange):
                _check_policy(audit, [rules.ALTERNATE], policy, policy.definition, [exchange.name])

    def _queues(self, audit: Audit, queues: Sequence[Declared]) -> None:
        """Judge queues other than those in which messages wait for a late retry."""
        limits = partial(values.limit_values, version=self.version)
        self._check_queues(audit, queues, rules.limits(self.settings), limits)

    def _check_queues(
        self,
        audit: Audit,
        queues: Sequence[Declared],
        table: Sequence[Rule],
        declared: Callable[[Declared, Sequence[Policy]], values.Values],
    ) -> None:
        """Judge queues and their policies by the rules in `table`.

        declared: a function that returns the settings of a queue that has these policies.
        """
        audit.check(rules.QUEUE, {quote(queue.name): vars(queue) for queue in queues}, kind="queue")
        quorum = {
            quote(queue.name): (queue, values.in_effect(self.policies, queue))
            for queue in queues
            if queue.type == "quorum"
        }
        members = {name: values.member_values(queue) for name, (queue, _) in quorum.items()}
        audit.check(rules.MEMBERS, members, kind="queue", untold=MEMBERS_UNTOLD)
        audit.check(table, {name: declared(*ruled) for name, ruled in quorum.items()}, kind="queue")
        for policy in self.policies:
            if under := [ruled for ruled in quorum.values() if policy in ruled[1]]:
                told = values.policy_values(policy, under)
                _check_policy(audit, table, policy, told, [queue.name for queue, _ in under])


def _check_policy(
    audit: Audit, table: Sequence[Rule], policy: Policy, told: values.Values, those: Sequence[str]
) -> None:
    """Judge the settings of a policy, `told`, by the rules in `table`.

    those: the names of the queues or exchanges on which the policy is in effect.
    """
    is_operators = isinstance(policy, OperatorPolicy)
    kind = f"{names_of(those)} under {'operator ' if is_operators else ''}policy"
    audit.check(rules.of_policy(table, operator=is_operators), {quote(policy.name): told}, kind=kind)
