"""Judges the exchange or the queue of another program, and says what cannot be promised there (C13).

reliamq's user cannot mend these, so no finding here stops a start.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

from reliamq.parts.rules import Audit, Rule
from reliamq.spi import ConfigurationError, Durability, Finding, Foreign, TopicSpec
from reliamq_rabbitmq.audit import rules, values
from reliamq_rabbitmq.audit.judging import Judge
from reliamq_rabbitmq.audit.management import Declared, ManagementError, open_management
from reliamq_rabbitmq.audit.rules import NOTE, RISKS
from reliamq_rabbitmq.catalog import names
from reliamq_rabbitmq.catalog.foreign import source_of
from reliamq_rabbitmq.settings import RabbitmqSettings

__all__ = ["check_type", "judge_source"]

ROUTING, IGNORING_ROUTES = ("topic", "direct"), ("fanout", "headers")
"""The types of exchanges that copy a message to every binding that fits.  A binding without arguments fits every
message of a headers exchange.
"""
risk = partial(Rule, severity=RISKS, needed_for=Durability.DEVELOPMENT)

ASK = "Ask its owner to change that."
OWN_QUEUE = "Ask its owner to change that, or leave out queue= and let reliamq bind a queue of its own to the exchange."
SEE = "Let the audit see the management API, or look yourself."
UNBOUND = "When it is gone, so are reliamq's bindings, and groups miss all messages until their next start."
DIVERTED = "A message that only reliamq's bindings fit no longer goes to the alternate exchange."
COMPETING = (
    "Other consumers get a part of the messages, and after a crash a worker may get later messages first: then a key "
    "is out of order, and attempts are counted anew."
)
TAKEN = "Each message goes to one consumer of the queue: what another one takes, the group never sees."
THEIR_QUEUES = "A confirmed message is only as safe as the queues that other programs have bound."

EXISTS = risk("declaration", "declared", "Nothing can be published or received.", "Start the program that declares it.")
SHARED = risk("owner", "reliamq", TAKEN, "Let nobody else consume from it.", severity=NOTE)
PUBLISHED = risk("queues", "reliamq's", THEIR_QUEUES, "Ask their owners for quorum queues without limits.")
EXCHANGE = (
    risk("durable", "true", UNBOUND, ASK),
    risk("auto_delete", "false", "reliamq's bindings keep it from being deleted.", ASK, severity=NOTE),
    risk("alternate-exchange", "none", DIVERTED, "Give routes= that the owner's queues have too."),
    risk("routes", "used", "An exchange of this type gives a group every message.", "Leave out routes=."),
    risk("former routes", "none", "Their messages still come.", "Delete these bindings of GROUP@TOPIC.", severity=NOTE),
)
QUEUE = (
    *(replace(rule, fix=OWN_QUEUE, severity=RISKS) for rule in rules.QUEUE),
    risk("members", 3, "A message has fewer copies than it should.", ASK, needed_for=Durability.REPLICATED),
    risk("single-active-consumer", "true", COMPETING, OWN_QUEUE),
    risk("max-priority", "none", "A message of a higher priority overtakes earlier ones of its key.", OWN_QUEUE),
)
LIMITS = ("message-ttl", "expires", "delivery-limit", *rules.LENGTHS, "delayed-retry-type", "consumer-timeout")
"""The settings that are judged as those of reliamq's own queues are."""


# --- what is refused --------------------------------------------------------------------------------------------------


async def check_type(settings: RabbitmqSettings, topic: str, foreign: Foreign) -> None:
    """Raise ConfigurationError if a group cannot receive from an exchange or a queue of the type that a topic has."""
    declared = await _declared(settings, topic, foreign)
    kind = None if declared is None else declared.type
    if foreign.queue is not None and declared is not None and declared.auto_delete:
        why = "and auto-delete, so a worker that leaves it would delete it with its messages; leave out queue="
    elif kind == "direct" and not foreign.routes:
        why = 'which has no binding for all messages; name each routing key to receive: routes=["…"]'
    elif kind == "stream":
        why = "in which reliamq keeps no position; leave out queue=, and name the topic as the exchange that feeds it"
    elif kind is not None and foreign.queue is None and kind not in (*ROUTING, *IGNORING_ROUTES):
        why = "where a binding may take messages away from other queues; name the topic as an ordinary exchange"
    else:
        return
    raise ConfigurationError(f"topic '{topic}': {source_of(topic, foreign)} has the type {kind}, {why}")


async def _declared(settings: RabbitmqSettings, topic: str, foreign: Foreign) -> Declared | None:
    """Return how an exchange or a queue is declared; None if the management API does not tell.  AMQP never does."""
    name = foreign.queue or topic
    try:
        async with open_management(settings) as management:
            if isinstance(management, ManagementError):
                raise management
            found = await (management.exchanges if foreign.queue is None else management.queues)([name])
    except ManagementError:  # the audit reports that the type was not seen
        return None
    return found.get(name)


# --- what is reported -------------------------------------------------------------------------------------------------


def judge_source(
    judge: Judge, spec: TopicSpec, foreign: Foreign, view: values.View | None, *, exists: bool
) -> Sequence[Finding]:
    """Return what cannot be promised on a foreign topic.  view: None if the management API does not answer."""
    audit, subject = Audit(spec.durability), source_of(spec.name, foreign)
    if not exists:
        audit.say(EXISTS, subject, "missing")
    elif foreign.queue is None:
        _judge_exchange(judge, audit, spec, foreign, view)
    else:
        _judge_queue(judge, audit, spec, foreign.queue, view)
    return [replace(finding, promise="C13") for finding in audit.findings]


def _judge_exchange(judge: Judge, audit: Audit, spec: TopicSpec, foreign: Foreign, view: values.View | None) -> None:
    subject = source_of(spec.name, foreign)
    if not spec.groups:
        audit.say(PUBLISHED, subject, "of other programs")
    elif view is None or spec.name not in view.exchanges:
        direct = "" if foreign.routes else " If it is a direct exchange, nothing arrives until you give routes=."
        audit.unseen(subject, "type, durability and bindings", "not seen", SEE + direct)
    else:
        exchange = view.exchanges[spec.name]
        told = {spec.name: {**values.exchange_values(exchange, ""), **_route_values(spec, foreign, view)}}
        for policy in values.in_effect(judge.policies, exchange):
            told[f"{spec.name} under policy {policy.name}"] = policy.definition
        audit.check(EXCHANGE, told, kind="exchange")


def _route_values(spec: TopicSpec, foreign: Foreign, view: values.View) -> values.Values:
    """Return whether an exchange follows the routes of a topic, and which other routes its groups are bound with."""
    if (kind := view.exchanges[spec.name].type) in IGNORING_ROUTES:
        return {"routes": f"ignored by a {kind} exchange" if foreign.routes else "used"}
    ours = {names.group_exchange(spec.name, group.name) for group in spec.groups}
    bound = {route for destination, route in view.bindings.get(spec.name, ()) if destination in ours}
    return {"former routes": values.listed(bound - set(names.routes_of(foreign)))}


def _judge_queue(judge: Judge, audit: Audit, spec: TopicSpec, name: str, view: values.View | None) -> None:
    if spec.groups:
        audit.say(SHARED, f"queue {name}", "another program")
    if view is None or name not in view.queues:
        audit.unseen(f"queue {name}", "type, limits and single active consumer", "not seen", SEE)
        return
    limits = [rule for rule in rules.limits(judge.settings) if rule.setting in LIMITS]
    table = [*QUEUE, *(replace(rule, fix=OWN_QUEUE, severity=RISKS) for rule in limits)]
    audit.check(table, _queue_values(judge, view.queues[name]), kind="queue")


def _queue_values(judge: Judge, queue: Declared) -> Mapping[str, values.Values]:
    """Return the settings of a queue and those of each policy on it, by the names that findings give them."""
    policies = values.in_effect(judge.policies, queue)
    version = judge.version if queue.type == "quorum" else ()  # other queues get no delivery limit by default
    own = {**vars(queue), "members": None, **values.member_values(queue)}
    by_policy = {
        f"{queue.name} under policy {policy.name}": values.policy_values(policy, [(queue, policies)])
        for policy in policies
    }
    return {queue.name: {**own, **values.limit_values(queue, policies, version)}, **by_policy}
