"""Audits the exchange or queue of an external topic, and reports which guarantees do not hold there (C13).

Only the owner of the exchange or queue can fix these findings, so none of them prevents startup.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

from reliamq.parts.rules import Audit, Rule
from reliamq.spi import ConfigurationError, Durability, Finding, Foreign, TopicSpec
from reliamq_rabbitmq.audit import rules, values
from reliamq_rabbitmq.audit.checker import Checker
from reliamq_rabbitmq.audit.management import ManagementError, Resource, open_management
from reliamq_rabbitmq.audit.rules import NOTE, RISKS
from reliamq_rabbitmq.catalog import names
from reliamq_rabbitmq.catalog.external import describe_source
from reliamq_rabbitmq.settings import RabbitmqSettings

__all__ = ["check_source", "check_type"]

ROUTING_TYPES = ("topic", "direct")
BROADCAST_TYPES = ("fanout", "headers")
"""Together, these are the exchange types that copy a message to every matching binding. On a headers exchange, a
binding without arguments matches every message.
"""
risk = partial(Rule, severity=RISKS, needed_for=Durability.DEVELOPMENT)

ASK_OWNER = "Ask its owner to change that."
USE_OWN_QUEUE = "Ask its owner to change that, or remove queue= and let reliamq bind its own queue to the exchange."
ALLOW_ACCESS = "Give the audit access to the management API, or check manually."
UNBOUND = "A restart deletes the exchange and reliamq's bindings, and groups miss all messages until their next start."
DIVERTED = "A message that matches only reliamq's bindings no longer goes to the alternate exchange."
COMPETING = (
    "Other consumers receive some of the messages, and after a crash a worker may receive later messages first. Keys "
    "are then out of order, and attempt counts restart."
)
MESSAGES_SHARED = (
    "Each message goes to one consumer of the queue, so the group never sees those that other consumers receive."
)
EXTERNAL_QUEUES = "A confirmed message is only as safe as the queues that external systems have bound."

EXISTS = risk(
    "declaration",
    "declared",
    "Nothing can be published or consumed.",
    "Start the system that declares it.",
    problem="it does not exist",
)
SHARED = risk(
    "owner",
    "reliamq",
    MESSAGES_SHARED,
    "Make sure that it has no other consumers.",
    severity=NOTE,
    problem="it belongs to an external system",
)
PUBLISHED = risk(
    "queues",
    "reliamq's",
    EXTERNAL_QUEUES,
    "Ask their owners for quorum queues without limits.",
    problem="its queues belong to external systems",
)
EXCHANGE = (
    risk("durable", "true", UNBOUND, ASK_OWNER),
    risk("auto_delete", "false", "reliamq's bindings keep it from being deleted.", ASK_OWNER, severity=NOTE),
    risk("alternate-exchange", "none", DIVERTED, "Limit routes= to keys that the owner's queues are also bound with."),
    risk(
        "routes",
        "used",
        "An exchange of this type sends every message to the group.",
        "Remove routes=.",
        problem="routes= is {found}",
    ),
    risk(
        "former routes",
        "none",
        "Their messages still arrive.",
        "Delete these bindings of GROUP@TOPIC.",
        severity=NOTE,
        problem="former routes are still bound ({found})",
    ),
)
QUEUE = (
    *(replace(rule, fix=USE_OWN_QUEUE, severity=RISKS) for rule in rules.QUEUE),
    risk(
        "members",
        3,
        "Messages have too few replicas.",
        ASK_OWNER,
        needed_for=Durability.REPLICATED,
        problem="the number of members is {found}, but should be {required}",
    ),
    risk("single-active-consumer", "true", COMPETING, USE_OWN_QUEUE),
    risk("max-priority", "none", "A message with a higher priority overtakes earlier ones of its key.", USE_OWN_QUEUE),
)
LIMITS = ("message-ttl", "expires", "delivery-limit", *rules.LENGTHS, "delayed-retry-type", "consumer-timeout")
"""The settings that are checked in the same way as on reliamq's own queues."""


# --- unsupported types ------------------------------------------------------------------------------------------------


async def check_type(settings: RabbitmqSettings, topic: str, external: Foreign) -> None:
    """Raise ConfigurationError if a group cannot consume from this type of exchange or queue."""
    resource = await _fetch_resource(settings, topic, external)
    kind = None if resource is None else resource.type

    if external.queue is not None and resource is not None and resource.auto_delete:
        why = "and auto-delete, so it would be deleted with its messages when a worker stops; remove queue="
    elif kind == "direct" and not external.routes:
        why = 'which has no wildcard binding; list each routing key to consume: routes=["…"]'
    elif kind == "stream":
        why = "for which reliamq stores no offset; remove queue=, and name the topic after the exchange that feeds it"
    elif kind is not None and external.queue is None and kind not in (*ROUTING_TYPES, *BROADCAST_TYPES):
        why = "on which a new binding may divert messages from other queues; use an exchange of a standard type"
    else:
        return

    raise ConfigurationError(f"topic '{topic}': {describe_source(topic, external)} has the type {kind}, {why}")


async def _fetch_resource(settings: RabbitmqSettings, topic: str, external: Foreign) -> Resource | None:
    """Return an external exchange or queue, or None if the management API does not report it. AMQP never does."""
    name = external.queue or topic
    try:
        async with open_management(settings) as management:
            if isinstance(management, ManagementError):
                raise management
            search = management.exchanges if external.queue is None else management.queues
            found = await search([name])
    except ManagementError:  # the audit reports that the type could not be read
        return None
    return found.get(name)


# --- findings ---------------------------------------------------------------------------------------------------------


def check_source(
    checker: Checker, spec: TopicSpec, external: Foreign, snapshot: values.TopologySnapshot | None, *, exists: bool
) -> Sequence[Finding]:
    """Return the findings about an external exchange or queue. `snapshot` is None without the management API."""
    audit = Audit(spec.durability)
    subject = describe_source(spec.name, external)
    if not exists:
        audit.say(EXISTS, subject, "missing")
    elif external.queue is None:
        _check_exchange(checker, audit, spec, external, snapshot)
    else:
        _check_queue(checker, audit, spec, external.queue, snapshot)
    return [replace(finding, promise="C13") for finding in audit.findings]


def _check_exchange(
    checker: Checker, audit: Audit, spec: TopicSpec, external: Foreign, snapshot: values.TopologySnapshot | None
) -> None:
    subject = describe_source(spec.name, external)
    if not spec.groups:
        audit.say(PUBLISHED, subject, "external")
    elif snapshot is None or spec.name not in snapshot.exchanges:
        direct = "" if external.routes else " If it is a direct exchange, nothing arrives until you set routes=."
        problem = "its type, durability and bindings could not be checked"
        audit.unseen(subject, "type, durability and bindings", "not seen", ALLOW_ACCESS + direct, problem=problem)
    else:
        exchange = snapshot.exchanges[spec.name]
        observed = {spec.name: {**values.exchange_values(exchange, ""), **_route_values(spec, external, snapshot)}}
        for policy in values.effective_policies(checker.policies, exchange):
            observed[f"{spec.name} under policy {policy.name}"] = policy.definition
        audit.check(EXCHANGE, observed, kind="exchange")


def _route_values(spec: TopicSpec, external: Foreign, snapshot: values.TopologySnapshot) -> values.Values:
    """Return whether an exchange honors a topic's routes, and which obsolete bindings its groups have."""
    if (kind := snapshot.exchanges[spec.name].type) in BROADCAST_TYPES:
        return {"routes": f"ignored by a {kind} exchange" if external.routes else "used"}
    ours = {names.group_exchange(spec.name, group.name) for group in spec.groups}
    bound = {route for destination, route in snapshot.bindings.get(spec.name, ()) if destination in ours}
    return {"former routes": values.format_names(bound - set(names.routes_of(external)))}


def _check_queue(
    checker: Checker, audit: Audit, spec: TopicSpec, name: str, snapshot: values.TopologySnapshot | None
) -> None:
    if spec.groups:
        audit.say(SHARED, f"queue {name}", "an external system")
    if snapshot is None or name not in snapshot.queues:
        problem = "its type, limits and single-active-consumer setting could not be checked"
        audit.unseen(
            f"queue {name}", "type, limits and single active consumer", "not seen", ALLOW_ACCESS, problem=problem
        )
        return

    limits = [rule for rule in rules.limits(checker.settings) if rule.setting in LIMITS]
    table = [*QUEUE, *(replace(rule, fix=USE_OWN_QUEUE, severity=RISKS) for rule in limits)]
    audit.check(table, _queue_values(checker, snapshot.queues[name]), kind="queue")


def _queue_values(checker: Checker, queue: Resource) -> Mapping[str, values.Values]:
    """Return the settings of a queue and of each of its policies, keyed by the subject for findings."""
    policies = values.effective_policies(checker.policies, queue)
    version = checker.version if queue.type == "quorum" else ()  # other queues get no delivery limit by default
    own = {**vars(queue), "members": None, **values.member_values(queue)}
    by_policy = {
        f"{queue.name} under policy {policy.name}": values.policy_values(policy, [(queue, policies)])
        for policy in policies
    }
    return {queue.name: {**own, **values.limit_values(queue, policies, version)}, **by_policy}
