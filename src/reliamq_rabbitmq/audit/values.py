"""Turns what the management API tells of nodes, topics, groups and queues into the values that the rules judge."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from reliamq.parts.rules import names_of
from reliamq.spi import Foreign
from reliamq_rabbitmq.audit.management import Declared, Node, OperatorPolicy, Policy
from reliamq_rabbitmq.audit.rules import AS_DECLARED, DROPPING, LENGTHS, NO_MAJORITY, STRANGERS, UNWANTED
from reliamq_rabbitmq.catalog import names

Values = Mapping[str, object]
FOR_KIND = {"quorum": "quorum_queues", "classic": "classic_queues", "stream": "streams"}
LIMITED_BY_DEFAULT = (4,)
"""Since that version a queue without a delivery limit gets one from the broker."""


def listed(those: Iterable[str]) -> str:
    """Return names as one text, or the word `none` if there are no names."""
    return names_of(sorted(those)) or "none"


@dataclass(frozen=True, slots=True)
class View:
    """What the management API tells of some topics: their exchanges, queues and bindings."""

    exchanges: Mapping[str, Declared]  # by name; some may belong to other topics, as may some queues
    queues: Mapping[str, Declared]
    # By exchange, the names of the queues and exchanges that it leads to, each with its routing key
    bindings: Mapping[str, frozenset[tuple[str, str]]]

    def reached_from(self, exchange: str) -> set[str]:
        """Return the names of the queues and exchanges that are bound to an exchange."""
        return {destination for destination, _ in self.bindings.get(exchange, ())}

    def groups(self, topic: str) -> list[str]:
        """Return the names of the groups that have an exchange for this topic."""
        ends = names.group_exchange(topic, "")
        return [name.removesuffix(ends) for name in self.exchanges if name.endswith(ends)]

    def topic_values(self, topic: str) -> Values:
        """Return what the audit checks about a topic, by the names of its rules.  The topic's exchange must exist."""
        reached, groups = self.reached_from(topic), self.groups(topic)
        is_bound = any(names.group_exchange(topic, group) in reached for group in groups)
        ours = names.group_exchange(topic, ""), names.sorting_exchange(topic, "")
        others = [name for name in reached if not name.endswith(ours)]
        return {
            "facts": _declared(names.facts_queue(topic) in self.queues),
            "groups": "bound" if is_bound else STRANGERS if others else "none bound",
            "other bindings": listed(others if is_bound else ()),
        }

    def group_values(self, topic: str, group: str, *, is_wanted: bool) -> Values:
        """Return what the audit checks about a group, by the names of its rules.

        is_wanted: whether the application has this group.
        """
        exchange, reached = names.group_exchange(topic, group), self.reached_from(topic)
        shares = next(
            (count for count in names.SHARE_COUNTS if names.shares_mark(topic, group, count) in self.exchanges), 0
        )
        has_queues = any(names.share_queue(topic, group, share) in self.queues for share in range(shares))
        # Somebody may be declaring it at this moment, or has deleted its queues because nobody needs it any more
        if not is_wanted and not (exchange in reached and has_queues):
            return {"binding": UNWANTED}
        if exchange not in self.exchanges or not shares:
            return {"declaration": "missing"}
        return {
            "binding": "bound" if exchange in reached else "none",
            "binding for other routing keys": "bound" if names.sorting_exchange(topic, group) in reached else "none",
            "members exchange": _declared(names.members_exchange(topic, group) in self.exchanges),
            **self._queue_values(topic, group, shares),
        }

    def foreign_group_values(self, topic: str, group: str, foreign: Foreign) -> Values:
        """Return what the audit checks about a group of another program's topic, by the names of its rules."""
        if names.shares_mark(topic, group, 1) not in self.exchanges:
            return {"declaration": "missing"}
        members = {"members exchange": _declared(names.members_exchange(topic, group) in self.exchanges)}
        if foreign.queue is not None:
            return {**members, "missing queues": listed({names.ledger_queue(topic, group, 0)} - self.queues.keys())}
        wanted = {(names.group_exchange(topic, group), route) for route in names.routes_of(foreign)}
        unbound = _routes(wanted - self.bindings.get(topic, frozenset()))
        binding = "bound" if unbound == "none" else f"missing: {unbound}"
        return {"binding": binding, **members, **self._queue_values(topic, group, 1)}

    def _queue_values(self, topic: str, group: str, shares: int) -> Values:
        """Return which queues and bindings a group lacks, and which bindings others made.

        shares: how many queues the group's messages are divided among.
        """
        queues = [names.share_queue(topic, group, share) for share in range(shares)]
        ledgers = [names.ledger_queue(topic, group, share) for share in range(shares)]
        there = {
            queue: names.share_pattern(share, shares) for share, queue in enumerate(queues) if queue in self.queues
        }
        routes = self.bindings.get(names.group_exchange(topic, group), frozenset())
        return {
            "missing queues": listed({*queues, *ledgers} - self.queues.keys()),
            "missing bindings": _routes(there.items() - routes),
            "other bindings": _routes(routes - there.items()),
            "queues without late retries": listed(there.keys() - self.reached_from(names.DELAYS_OVER)),
        }


def _declared(is_there: bool) -> str:
    return "declared" if is_there else "missing"


def _routes(routes: Iterable[tuple[str, str]]) -> str:
    return listed(f"{queue} by {pattern}" for queue, pattern in routes)


def exchange_values(exchange: Declared, kind: str) -> Values:
    """Return the values that the rules judge of an exchange.  kind: the type that it should have."""
    otherwise = exchange.arguments.get("alternate-exchange", "none")
    type_ = AS_DECLARED if exchange.type == kind else exchange.type
    return {**vars(exchange), "type": type_, "alternate-exchange": otherwise}


# --- queues -----------------------------------------------------------------------------------------------------------


def member_values(queue: Declared) -> Values:
    """Return how many nodes have a queue, and how many of them are online, if the broker tells."""
    if queue.members is None or queue.online is None:
        return {}
    members, online = len(queue.members), len(queue.members & queue.online)
    found = "all" if online == members else f"{online} of {members}"
    return {"members": members, "members online": found if 2 * online > members else f"{found}, {NO_MAJORITY}"}


def limit_values(queue: Declared, policies: Sequence[Policy], version: tuple[int, ...]) -> Values:
    """Return a queue's own settings, and the defaults of this RabbitMQ version that none of `policies` replaces."""
    defaults: dict[str, Any] = {"single-active-consumer": False, "overflow": "drop-head"}
    if version >= LIMITED_BY_DEFAULT:
        defaults["delivery-limit"] = "20 by default"
    by_policy = {setting for policy in policies for setting in policy.definition}
    declared = {name.removeprefix("x-"): value for name, value in queue.arguments.items()}
    left = {setting: value for setting, value in defaults.items() if setting not in by_policy}
    return _with_overflow({**left, **declared}, drops=_drops(queue, policies))


def policy_values(policy: Policy, queues: Iterable[tuple[Declared, Sequence[Policy]]]) -> Values:
    """Return the settings of a policy, with a remark at each length limit if one of `queues` drops messages.

    queues: those on which the policy is in effect, each with all policies on it, because another may set `overflow`.
    """
    return _with_overflow(policy.definition, drops=any(_drops(queue, policies) for queue, policies in queues))


def _with_overflow(limits: Values, *, drops: bool) -> Values:
    """Return a copy of `limits`.  If `drops`, each length limit gets a warning that a full queue drops messages."""
    return {name: f"{limit}, {DROPPING}" if drops and name in LENGTHS else limit for name, limit in limits.items()}


def _drops(queue: Declared, policies: Sequence[Policy]) -> bool:
    """Return whether a queue under these policies drops messages when it is full."""
    # Policies replace its own setting; one that drops is enough
    by_policy = [policy.definition["overflow"] for policy in policies if "overflow" in policy.definition]
    return any(overflow != "reject-publish" for overflow in by_policy or [queue.arguments.get("x-overflow")])


def arguments_of(queue: Declared, expected: Mapping[str, Any]) -> str:
    """Return as text how the arguments of a queue differ from the `expected` ones; `AS_DECLARED` if they do not."""
    arguments = (queue.arguments.keys() | expected.keys()) - {
        names.GROUP_SIZE
    }  # the members are judged as they are now
    differing = [name for name in sorted(arguments) if queue.arguments.get(name) != expected.get(name)]
    return ", ".join(f"{name} is {queue.arguments.get(name)}" for name in differing) or AS_DECLARED


def in_effect(policies: Sequence[Policy], queue: Declared) -> list[Policy]:
    """Return the policies that are in effect on a queue or an exchange."""
    # The broker tells at once which policy of users is in effect, and that of operators only seconds later.  Therefore
    # that is found by the broker's own rule: pattern and kind must fit, and the highest priority wins
    users = [policy for policy in policies if not isinstance(policy, OperatorPolicy) and policy.name == queue.policy]
    operators = [policy for policy in policies if isinstance(policy, OperatorPolicy) and _is_for(policy, queue)]
    highest = max((policy.priority for policy in operators), default=0)
    return [*users, *(policy for policy in operators if policy.priority == highest)]


def _is_for(policy: OperatorPolicy, queue: Declared) -> bool:
    kinds = ("all", "queues", FOR_KIND.get(queue.type))
    return policy.applies_to in kinds and policy.pattern.search(queue.name) is not None


def node_values(node: Node) -> Values:
    """Return the values that the rules judge of a running node."""
    alarms = {"memory": node.mem_alarm, "disk": node.disk_free_alarm}
    versions = {application.get("name"): application.get("version") for application in node.applications}
    return {
        "partitions": listed(node.partitions),
        "version": versions.get("rabbit"),
        "disk_free_limit": node.disk_free_limit,
        "alarms": listed(name for name, is_on in alarms.items() if is_on),
    }
