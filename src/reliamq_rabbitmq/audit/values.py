"""Converts the management API's nodes, exchanges, queues and policies into the values that the rules check."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set as AbstractSet
from dataclasses import dataclass
from typing import Any

from reliamq.parts.rules import names_of
from reliamq.spi import Foreign
from reliamq_rabbitmq.audit.management import Binding, Node, OperatorPolicy, Policy, Resource
from reliamq_rabbitmq.audit.rules import (
    AS_DECLARED,
    DROPPING,
    LENGTHS,
    NO_MAJORITY,
    ONLY_EXTERNAL_BINDINGS,
    UNUSED_GROUP,
)
from reliamq_rabbitmq.catalog import names

Values = Mapping[str, object]
APPLY_TO_BY_QUEUE_TYPE = {"quorum": "quorum_queues", "classic": "classic_queues", "stream": "streams"}
DEFAULT_DELIVERY_LIMIT_SINCE = (4,)
"""From this version on, a quorum queue without a delivery limit gets a default one."""


def format_names(items: Iterable[str]) -> str:
    """Return names as a sorted, abbreviated list, or `none` if there are none."""
    return names_of(sorted(items)) or "none"


@dataclass(frozen=True, slots=True)
class TopologySnapshot:
    """The topology of some topics, as reported by the management API.

    Attributes:
        exchanges: The exchanges by name, possibly including some of other topics.
        queues: The queues by name, possibly including some of other topics.
        bindings: The (destination, binding key) pairs of each source exchange.
    """

    exchanges: Mapping[str, Resource]
    queues: Mapping[str, Resource]
    bindings: Mapping[str, AbstractSet[tuple[str, str]]]

    @classmethod
    def of(
        cls, exchanges: Mapping[str, Resource], queues: Mapping[str, Resource], bindings: Iterable[Binding]
    ) -> TopologySnapshot:
        """Return the snapshot for the management API's listings."""
        routes: dict[str, set[tuple[str, str]]] = {}
        for binding in bindings:
            routes.setdefault(binding.source, set()).add((binding.destination, binding.routing_key))
        return cls(exchanges, queues, routes)

    def destinations_of(self, exchange: str) -> set[str]:
        """Return the names of the queues and exchanges that are bound to an exchange."""
        return {destination for destination, _ in self.bindings.get(exchange, ())}

    def groups(self, topic: str) -> list[str]:
        """Return the names of the groups that have an exchange for this topic."""
        suffix = names.group_exchange(topic, "")
        return [name.removesuffix(suffix) for name in self.exchanges if name.endswith(suffix)]

    def partition_counts(self, topic: str, group: str) -> list[int]:
        """Return a group's recorded numbers of partitions in ascending order. The first is in effect."""
        return [
            count
            for count in names.PARTITION_COUNTS
            if names.partition_count_exchange(topic, group, count) in self.exchanges
        ]

    def _routed_partitions(self, topic: str, group: str) -> int:
        """Return the number of partitions whose bindings a group should have, or 0 if it has no number."""
        current, *higher = self.partition_counts(topic, group) or [0]
        for count in higher:  # while partitions are added, the old bindings are deleted before the old number
            values = self._queue_values(topic, group, count)
            if values["missing queues"] == values["missing bindings"] == "none":
                return count
        return current

    def topic_values(self, topic: str) -> Values:
        """Return a topic's values for `rules.TOPIC`. The topic's exchange must exist."""
        reached = self.destinations_of(topic)
        is_bound = any(names.group_exchange(topic, group) in reached for group in self.groups(topic))
        ours = names.group_exchange(topic, ""), names.sorting_exchange(topic, "")
        others = [name for name in reached if not name.endswith(ours)]

        if is_bound:
            groups = "bound"
        elif others:
            groups = ONLY_EXTERNAL_BINDINGS
        else:
            groups = "none bound"

        return {
            "facts": _declared(names.facts_queue(topic) in self.queues),
            "groups": groups,
            "other bindings": format_names(others if is_bound else ()),
        }

    def group_values(self, topic: str, group: str, *, is_wanted: bool) -> Values:
        """Return a group's values for `rules.GROUP`. `is_wanted` says whether this application uses the group."""
        exchange = names.group_exchange(topic, group)
        reached = self.destinations_of(topic)
        partitions = self._routed_partitions(topic, group)
        has_queues = any(
            names.partition_queue(topic, group, partition) in self.queues for partition in range(partitions)
        )

        # Another application may be declaring the group right now, or an operator may have deleted it as obsolete
        if not is_wanted and not (exchange in reached and has_queues):
            return {"binding": UNUSED_GROUP}
        if exchange not in self.exchanges or not partitions:
            return {"declaration": "missing"}

        return {
            "binding": "bound" if exchange in reached else "none",
            "binding for other routing keys": "bound" if names.sorting_exchange(topic, group) in reached else "none",
            "members exchange": _declared(names.members_exchange(topic, group) in self.exchanges),
            **self._queue_values(topic, group, partitions),
        }

    def external_group_values(self, topic: str, group: str, external: Foreign) -> Values:
        """Return the values for `rules.GROUP` of a group on an external topic."""
        if names.partition_count_exchange(topic, group, 1) not in self.exchanges:
            return {"declaration": "missing"}

        members = {"members exchange": _declared(names.members_exchange(topic, group) in self.exchanges)}
        if external.queue is not None:
            return {
                **members,
                "missing queues": format_names({names.ledger_queue(topic, group, 0)} - self.queues.keys()),
            }

        wanted = {(names.group_exchange(topic, group), route) for route in names.routes_of(external)}
        unbound = _format_routes(wanted - self.bindings.get(topic, frozenset()))
        binding = "bound" if unbound == "none" else f"missing: {unbound}"
        return {"binding": binding, **members, **self._queue_values(topic, group, 1)}

    def _queue_values(self, topic: str, group: str, partitions: int) -> Values:
        """Return the missing queues and the missing and unexpected bindings of a group with this many partitions."""
        queues = [names.partition_queue(topic, group, partition) for partition in range(partitions)]
        ledgers = [names.ledger_queue(topic, group, partition) for partition in range(partitions)]
        existing = {
            queue: names.partition_binding_key(partition, partitions)
            for partition, queue in enumerate(queues)
            if queue in self.queues
        }
        routes = self.bindings.get(names.group_exchange(topic, group), frozenset())
        return {
            "missing queues": format_names({*queues, *ledgers} - self.queues.keys()),
            "missing bindings": _format_routes(existing.items() - routes),
            "other bindings": _format_routes(routes - existing.items()),
            "queues without late retries": format_names(existing.keys() - self.destinations_of(names.DELAYS_OVER)),
        }


def _declared(exists: bool) -> str:
    return "declared" if exists else "missing"


def _format_routes(routes: Iterable[tuple[str, str]]) -> str:
    return format_names(f"{queue} by {pattern}" for queue, pattern in routes)


def exchange_values(exchange: Resource, kind: str) -> Values:
    """Return an exchange's values for `rules.EXCHANGE`, given that it should have the type `kind`."""
    alternate = exchange.arguments.get("alternate-exchange", "none")
    type_ = AS_DECLARED if exchange.type == kind else exchange.type
    return {**vars(exchange), "type": type_, "alternate-exchange": alternate}


# --- queues -----------------------------------------------------------------------------------------------------------


def member_values(queue: Resource) -> Values:
    """Return how many members a quorum queue has and how many are online, if the broker reports that."""
    if queue.members is None or queue.online is None:
        return {}

    members = len(queue.members)
    online = len(queue.members & queue.online)
    found = "all" if online == members else f"{online} of {members}"
    return {"members": members, "members online": found if 2 * online > members else f"{found}, {NO_MAJORITY}"}


def limit_values(queue: Resource, policies: Sequence[Policy], version: tuple[int, ...]) -> Values:
    """Return a queue's arguments, plus the defaults of this RabbitMQ version that no policy overrides."""
    defaults: dict[str, Any] = {"single-active-consumer": False, "overflow": "drop-head"}
    if version >= DEFAULT_DELIVERY_LIMIT_SINCE:
        defaults["delivery-limit"] = "20 by default"

    by_policy = {setting for policy in policies for setting in policy.definition}
    declared = {name.removeprefix("x-"): value for name, value in queue.arguments.items()}
    remaining_defaults = {setting: value for setting, value in defaults.items() if setting not in by_policy}
    return _with_overflow({**remaining_defaults, **declared}, drops=_drops(queue, policies))


def policy_values(policy: Policy, queues: Iterable[tuple[Resource, Sequence[Policy]]]) -> Values:
    """Return a policy's settings, with a remark on each length limit if one of its queues drops messages.

    Args:
        policy: The policy.
        queues: The queues to which it applies, each with all its policies, because another one may set `overflow`.
    """
    return _with_overflow(policy.definition, drops=any(_drops(queue, policies) for queue, policies in queues))


def _with_overflow(limits: Values, *, drops: bool) -> Values:
    """Return a copy of `limits`. If `drops`, each length limit gets a remark that a full queue drops messages."""
    return {name: f"{limit}, {DROPPING}" if drops and name in LENGTHS else limit for name, limit in limits.items()}


def _drops(queue: Resource, policies: Sequence[Policy]) -> bool:
    """Return whether a queue under these policies drops messages when it is full."""
    # A policy overrides the queue's argument, and one policy that drops is enough
    by_policy = [policy.definition["overflow"] for policy in policies if "overflow" in policy.definition]
    return any(overflow != "reject-publish" for overflow in by_policy or [queue.arguments.get("x-overflow")])


def describe_arguments(queue: Resource, expected: Mapping[str, Any]) -> str:
    """Describe how a queue's arguments differ from the expected ones, or return `AS_DECLARED`."""
    # The initial member count is ignored, because the current members are checked instead
    arguments = (queue.arguments.keys() | expected.keys()) - {names.GROUP_SIZE}
    differing = [name for name in sorted(arguments) if queue.arguments.get(name) != expected.get(name)]
    return ", ".join(f"{name} is {queue.arguments.get(name)}" for name in differing) or AS_DECLARED


def effective_policies(policies: Sequence[Policy], queue: Resource) -> list[Policy]:
    """Return the policies that are in effect on a queue or an exchange."""
    # The broker reports the effective policy immediately, but the effective operator policy only seconds later. So the
    # latter is computed with the broker's own rule: pattern and type must match, and the highest priority wins.
    users = [policy for policy in policies if not isinstance(policy, OperatorPolicy) and policy.name == queue.policy]
    operators = [policy for policy in policies if isinstance(policy, OperatorPolicy) and _applies_to(policy, queue)]
    highest = max((policy.priority for policy in operators), default=0)
    return [*users, *(policy for policy in operators if policy.priority == highest)]


def _applies_to(policy: OperatorPolicy, queue: Resource) -> bool:
    kinds = ("all", "queues", APPLY_TO_BY_QUEUE_TYPE.get(queue.type))
    return policy.applies_to in kinds and policy.pattern.search(queue.name) is not None


def node_values(node: Node) -> Values:
    """Return a running node's values for `rules.NODE`."""
    alarms = {"memory": node.mem_alarm, "disk": node.disk_free_alarm}
    versions = {application.get("name"): application.get("version") for application in node.applications}
    return {
        "partitions": format_names(node.partitions),
        "version": versions.get("rabbit"),
        "disk_free_limit": node.disk_free_limit,
        "alarms": format_names(name for name, is_on in alarms.items() if is_on),
    }
