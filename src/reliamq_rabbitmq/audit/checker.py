"""Applies the audit's rules to the data that was collected from a cluster. Nothing here does I/O."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from shlex import quote

from reliamq.parts.rules import Audit, Rule, names_of
from reliamq.spi import Durability, Foreign, TopicSpec
from reliamq_rabbitmq.audit import rules, values
from reliamq_rabbitmq.audit.management import Node, OperatorPolicy, Policy, Resource
from reliamq_rabbitmq.audit.partitions import partition_findings
from reliamq_rabbitmq.catalog import names
from reliamq_rabbitmq.settings import RabbitmqSettings

__all__ = ["SHARED_QUEUE_PREFIX", "Checker"]

SHARED_QUEUE_PREFIX = "reliamq."
"""The name prefix of the queues that all topics share."""
UNREPORTED_MEMBERS_FIX = "Check manually: rabbitmq-queues quorum_status QUEUE"
UNREPORTED_NODES_FIX = "Run the audit again in a few seconds, or check manually: rabbitmq-diagnostics status"
UNREPORTED_QUEUES_FIX = "Grant this user the configure permission on reliamq's queues, or access to the management API."
CHECK_MANUALLY = "Check manually: rabbitmqctl eval 'application:get_env(rabbit, {}).'"
NO_PARTITION_HANDLING_SINCE = (4, 3)
"""From this version on, there is no `cluster_partition_handling` setting."""


@dataclass(frozen=True, slots=True)
class Checker:
    """Checks a cluster and its topics against the rules of the audit.

    Attributes:
        settings: This client's settings.
        version: The RabbitMQ version of the connected node, or empty if it is unknown.
        nodes: All nodes of the cluster, or None if the management API did not report them.
        policies: The policies and operator policies of the virtual host.
    """

    settings: RabbitmqSettings
    version: tuple[int, ...]
    nodes: Sequence[Node] | None
    policies: Sequence[Policy]

    def start_audit(self, durability: Durability, queue_pattern: str) -> Audit:
        """Start an audit for topics of this durability, whose queues match the regular expression `queue_pattern`."""
        host = self.settings.virtual_host
        nodes = [node.name for node in self.nodes or () if node.running]
        selector = f"all --vhost-pattern {quote(f'^{re.escape(host)}$')} --queue-pattern {quote(queue_pattern)}"
        grow = " && ".join(f"rabbitmq-queues grow {node} {selector}" for node in nodes[:3] or ["NODE"])
        return Audit(durability, host=f"-p {quote(host)}", grow=grow)

    # --- the cluster -----------------------------------------------------------------------------------------------

    def check_cluster(self, audit: Audit) -> None:
        """Check the nodes and this client, and report the settings that no API exposes."""
        settings = self.settings
        cluster = f"cluster {settings.url}"

        has_login = settings.username is not None or settings.credential_source is not None
        is_plaintext = has_login and not settings.tls
        client = {"replicas": settings.replicas, "tls": "off" if is_plaintext else "on"}
        audit.check(rules.CLIENT, {"this client": client})

        if self.nodes is None:
            version = ".".join(map(str, self.version)) or None
            audit.check(rules.NODE, {"in use": {"version": version}}, kind="node")
        else:
            down = values.format_names(node.name for node in self.nodes if not node.running)
            audit.check(rules.CLUSTER, {cluster: {rules.NODES: len(self.nodes), "nodes that do not run": down}})
            observed = {node.name: values.node_values(node) for node in self.nodes if node.running}
            audit.check(rules.NODE, observed, kind="node", untold=UNREPORTED_NODES_FIX)

        advice = f"It must be at least {int(settings.ack_timeout_seconds * 1000)}; see 'ack_timeout_seconds'."
        audit.unseen(
            cluster, "consumer_timeout", "not reported", f"{advice} {CHECK_MANUALLY.format('consumer_timeout')}"
        )

        if self.version < NO_PARTITION_HANDLING_SINCE:
            setting = "cluster_partition_handling"
            advice = "It should be pause_minority, or groups declared during a network partition may be lost."
            audit.unseen(cluster, setting, "not reported", f"{advice} {CHECK_MANUALLY.format(setting)}")

    # --- topics ----------------------------------------------------------------------------------------------------

    def check_topic(self, audit: Audit, spec: TopicSpec, snapshot: values.TopologySnapshot) -> None:
        """Check a topic, its groups and all their queues."""
        topic = spec.name
        wanted = [group.name for group in spec.groups]
        groups = dict.fromkeys([*wanted, *snapshot.groups(topic)])
        observed = {
            f"{name} of topic {topic}": snapshot.group_values(topic, name, is_wanted=name in wanted) for name in groups
        }
        audit.check(rules.TOPIC, {topic: snapshot.topic_values(topic)}, kind="topic")
        audit.check(rules.GROUP, observed, kind="group")
        for group in groups if spec.partitions else wanted:  # the setting applies only to this application's groups
            partitions = min(snapshot.partition_counts(topic, group), default=0)
            audit.findings.extend(partition_findings(self.settings, spec, group, partitions))

        ours = [names.group_exchange(topic, group) for group in groups]
        self._check_exchanges(audit, [snapshot.exchanges[topic]], "fanout")
        self._check_exchanges(audit, [snapshot.exchanges[name] for name in ours if name in snapshot.exchanges], "topic")

        limit_queue = names.facts_queue(topic)
        queues = [
            queue for name, queue in snapshot.queues.items() if name == limit_queue or name.partition("/")[0] in ours
        ]
        self._check_regular_queues(audit, queues)

    def check_external_groups(
        self, audit: Audit, spec: TopicSpec, external: Foreign, snapshot: values.TopologySnapshot
    ) -> None:
        """Check the groups of an external topic, and the exchanges and queues that reliamq declared for them."""
        topic = spec.name
        groups = [group.name for group in spec.groups]
        observed = {
            f"{name} of topic {topic}": snapshot.external_group_values(topic, name, external) for name in groups
        }
        audit.check(rules.GROUP, observed, kind="group")

        ours = [names.group_exchange(topic, group) for group in groups]
        self._check_exchanges(audit, [snapshot.exchanges[name] for name in ours if name in snapshot.exchanges], "topic")
        self._check_regular_queues(
            audit, [queue for name, queue in snapshot.queues.items() if name.partition("/")[0] in ours]
        )

    def check_shared_queues(self, audit: Audit, snapshot: values.TopologySnapshot) -> None:
        """Check the dead-letter queue and the delay queues, which all topics share."""
        expected = names.shared_queues(self.settings.replicas)
        existing = [queue for name, queue in snapshot.queues.items() if name in expected]
        self._check_regular_queues(audit, [queue for queue in existing if queue.name == names.DEAD_LETTERS])

        def compare_arguments(queue: Resource, _: Sequence[Policy]) -> values.Values:
            return {"arguments": values.describe_arguments(queue, expected[queue.name])}

        delay_queues = [queue for queue in existing if queue.name != names.DEAD_LETTERS]
        table = [*rules.DELAY_QUEUE, *rules.limits(self.settings)]
        self._check_queues(audit, delay_queues, table, compare_arguments)

    def check_probed_queues(self, audit: Audit, observed: Mapping[str, values.Values]) -> None:
        """Check queues that could only be inspected over AMQP."""
        audit.check(rules.PROBED, observed, kind="queue", untold=UNREPORTED_QUEUES_FIX)
        audit.check(rules.MEMBERS, observed, kind="queue")

    def _check_exchanges(self, audit: Audit, exchanges: Sequence[Resource], kind: str) -> None:
        """Check exchanges that should have the type `kind`, and their policies."""
        observed = {quote(exchange.name): values.exchange_values(exchange, kind) for exchange in exchanges}
        audit.check(rules.EXCHANGE, observed, kind="exchange")
        for exchange in exchanges:
            for policy in values.effective_policies(self.policies, exchange):
                _check_policy(audit, [rules.ALTERNATE], policy, policy.definition, [exchange.name])

    def _check_regular_queues(self, audit: Audit, queues: Sequence[Resource]) -> None:
        """Check queues other than the delay queues."""
        limits = partial(values.limit_values, version=self.version)
        self._check_queues(audit, queues, rules.limits(self.settings), limits)

    def _check_queues(
        self,
        audit: Audit,
        queues: Sequence[Resource],
        table: Sequence[Rule],
        get_settings: Callable[[Resource, Sequence[Policy]], values.Values],
    ) -> None:
        """Check queues and their policies.

        Args:
            audit: Collects the findings.
            queues: The queues.
            table: The rules for the arguments and policies of quorum queues.
            get_settings: Returns a queue's own settings, given the policies that apply to it.
        """
        audit.check(rules.QUEUE, {quote(queue.name): vars(queue) for queue in queues}, kind="queue")

        quorum = {
            quote(queue.name): (queue, values.effective_policies(self.policies, queue))
            for queue in queues
            if queue.type == "quorum"
        }
        members = {name: values.member_values(queue) for name, (queue, _) in quorum.items()}
        audit.check(rules.MEMBERS, members, kind="queue", untold=UNREPORTED_MEMBERS_FIX)
        own_settings = {name: get_settings(queue, policies) for name, (queue, policies) in quorum.items()}
        audit.check(table, own_settings, kind="queue")

        for policy in self.policies:
            if affected := [(queue, policies) for queue, policies in quorum.values() if policy in policies]:
                observed = values.policy_values(policy, affected)
                _check_policy(audit, table, policy, observed, [queue.name for queue, _ in affected])


def _check_policy(
    audit: Audit, table: Sequence[Rule], policy: Policy, observed: values.Values, targets: Sequence[str]
) -> None:
    """Check the settings of a policy that applies to the queues or exchanges named in `targets`."""
    is_operator = isinstance(policy, OperatorPolicy)
    kind = f"{names_of(targets)} under {'operator ' if is_operator else ''}policy"
    audit.check(rules.of_policy(table, operator=is_operator), {quote(policy.name): observed}, kind=kind)
