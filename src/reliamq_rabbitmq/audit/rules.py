"""The rules of the audit: what must hold on RabbitMQ so that a confirmed message is not lost.

A rule's `fix` may contain the placeholders that `reliamq.parts.rules.Rule` describes, and two more: `{host}` is the
command-line option for the virtual host, and `{grow}` is the command that adds members to the audited queues.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial

from reliamq.parts.rules import Rule
from reliamq.spi import Durability, Severity
from reliamq_rabbitmq.catalog.names import NO_DELIVERY_LIMIT
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.connection import version_in

RISKS = Severity.RISKS
NOTE = Severity.NOTE
always = partial(Rule, needed_for=Durability.DEVELOPMENT)
"""Creates a rule that applies to a single node as much as to a cluster."""
replicated = partial(Rule, needed_for=Durability.REPLICATED)
"""Creates a rule that only a cluster can satisfy. A violation is one level milder for topics that need only one copy,
because a quorum queue confirms a message after writing it to disk.
"""

# --- values that `audit.values` reports and the rules match -----------------------------------------------------------

AS_DECLARED = "as reliamq declares it"
UNUSED_GROUP = "none, and this application does not use the group"
ONLY_EXTERNAL_BINDINGS = "none bound, but other queues or exchanges are"
DROPPING = "and a full queue drops its oldest messages"
NO_MAJORITY = "which is not a majority"
LENGTHS = ("max-length", "max-length-bytes")
NODES = "nodes"
STREAM_QUEUE = "feature flag stream_queue"


def _lacks(text: str) -> Callable[[object], bool]:
    return lambda found: text not in str(found)


# --- topics, groups and their exchanges -------------------------------------------------------------------------------

DECLARE = "Start the application once, or call 'await app.declare()'."
UNBIND = "Delete the bindings that reliamq did not create, unless another application needs them."
REPLACE_EXCHANGE = "Stop the publishers, delete the exchange {name}, then call 'await app.declare()'."

UNROUTABLE = "Publishing is rejected as unroutable. No confirmed message is lost."
NO_SIZE_LIMIT = "Publishing fails, because this queue stores the topic's message size limit."
NO_GROUP_BOUND = "Messages are confirmed because other queues receive them, but no consumer group does."
EXTRA_BINDINGS = "These also receive every message. When one of them is full, publishing is rejected."
GROUP_SKIPPED = "If another group receives a message, it is confirmed although this group misses it."
NO_FALLBACK_ROUTE = (
    "Messages that external publishers send with their own routing keys are confirmed but never handled."
)
NO_MEMBERS_EXCHANGE = "The group's consumers cannot discover each other, and are assigned no partitions."
QUEUES_MISSING = "Their messages are lost. New messages are rejected, or confirmed if another group receives them."
DUPLICATE_ROUTES = "These queues also receive another partition's messages, which are handled twice and out of order."
RETRIES_UNROUTABLE = "Delayed retries cannot return to these queues."
UNROUTABLE_HIDDEN = "Messages that match no queue of the group go there, and are confirmed instead of rejected."

TOPIC = (
    always("declaration", "declared", UNROUTABLE, DECLARE, RISKS, problem="the declaration is missing"),
    always("facts", "declared", NO_SIZE_LIMIT, DECLARE, problem="its queue '/facts' is missing"),
    always(
        "groups",
        ("bound", "none bound"),
        NO_GROUP_BOUND,
        DECLARE,
        required="bound",
        problem="no consumer group is bound to it",
    ),
    always("groups", "bound", UNROUTABLE, DECLARE, RISKS, problem="no consumer group is bound to it"),
    always("other bindings", "none", EXTRA_BINDINGS, UNBIND, NOTE, problem="there are unexpected bindings ({found})"),
)
GROUP = (
    always("declaration", "declared", GROUP_SKIPPED, DECLARE, problem="the declaration is missing"),
    always(
        "binding",
        ("bound", UNUSED_GROUP),
        GROUP_SKIPPED,
        DECLARE,
        required="bound",
        problem="the bindings to the topic are incomplete ({found})",
    ),
    always(
        "binding",
        "bound",
        GROUP_SKIPPED,
        DECLARE,
        RISKS,
        problem="the binding or the queues are missing, and this application does not use the group",
    ),
    always(
        "binding for other routing keys",
        "bound",
        NO_FALLBACK_ROUTE,
        DECLARE,
        RISKS,
        problem="the binding for other routing keys is missing",
    ),
    always(
        "members exchange", "declared", NO_MEMBERS_EXCHANGE, DECLARE, RISKS, problem="the members exchange is missing"
    ),
    always("missing queues", "none", QUEUES_MISSING, DECLARE, problem="queues are missing ({found})"),
    always("missing bindings", "none", GROUP_SKIPPED, DECLARE, problem="bindings are missing ({found})"),
    always(
        "other bindings", "none", DUPLICATE_ROUTES, UNBIND, RISKS, problem="there are unexpected bindings ({found})"
    ),
    always(
        "queues without late retries",
        "none",
        RETRIES_UNROUTABLE,
        DECLARE,
        RISKS,
        problem="queues lack the binding for delayed retries ({found})",
    ),
)
ALTERNATE = always("alternate-exchange", "none", UNROUTABLE_HIDDEN, REPLACE_EXCHANGE, RISKS)
EXCHANGE = (
    always(
        "type",
        AS_DECLARED,
        "Messages are routed to the wrong queues, or to none.",
        REPLACE_EXCHANGE,
        problem="the type is {found}, which is not what reliamq declares",
    ),
    always("durable", "true", "A restart deletes it and its bindings, so messages are not routed.", REPLACE_EXCHANGE),
    always("auto_delete", "false", "It is deleted when its last binding is removed.", REPLACE_EXCHANGE),
    always("internal", "false", "Publishing to it is rejected.", REPLACE_EXCHANGE),
    ALTERNATE,
)

# --- queues -----------------------------------------------------------------------------------------------------------

REPLACE = "Drain the queue, then: rabbitmqctl delete_queue {host} {name}; then call 'await app.declare()'."
REPLACE_EMPTY = REPLACE.replace("{name}", "{name} --if-empty")  # RabbitMQ has no such check for quorum queues
START_NODES = "Start the nodes that are down. Never delete the queue or an offline member."

NOT_REPLICATED = "Only quorum queues are replicated. This queue is lost if its node is."
ONE_COPY = "The only copy of a confirmed message is lost if its node's disk fails."
TWO_COPIES = "If one node is down, publishing stops and only one copy is left."
NO_QUORUM = "Publishing and consuming stop until a majority of the members is online."
QUORUM_AT_RISK = "If another member fails, publishing and consuming may stop."
WRONG_ARGUMENTS = "The queue may drop messages, store them on only one node, or deliver them out of order."
WRONG_DELAY = "Delayed retries in this queue return at the wrong time."
AT_MOST_ONCE = "Delayed retries in this queue are dead-lettered at most once, and are lost if forwarding fails."

QUEUE = (
    always("type", "quorum", NOT_REPLICATED, REPLACE_EMPTY),
    always("durable", "true", "A transient queue and its messages are lost when its node restarts.", REPLACE_EMPTY),
    always("auto_delete", "false", "It is deleted with its messages when its last consumer leaves.", REPLACE_EMPTY),
    always("exclusive", "false", "It is deleted with its messages when its connection closes.", REPLACE_EMPTY),
)
MEMBERS = (
    replicated(
        "members",
        2,
        ONE_COPY,
        "{grow}",
        required="at least 3",
        problem="there is only one member, but there should be {required}",
    ),
    replicated(
        "members", 3, TWO_COPIES, "{grow}", RISKS, problem="there are {found} members, but there should be {required}"
    ),
    replicated(
        "members online",
        _lacks(NO_MAJORITY),
        NO_QUORUM,
        START_NODES,
        required="all",
        passing=True,
        problem="the number of online members is {found}",
    ),
    replicated(
        "members online",
        "all",
        QUORUM_AT_RISK,
        START_NODES,
        RISKS,
        passing=True,
        problem="the number of online members is {found}",
    ),
)
PROBED = (
    always(
        "declaration",
        _lacks("missing"),
        QUEUES_MISSING,
        DECLARE,
        required="declared",
        problem="the declaration is missing",
    ),
    always("declaration", AS_DECLARED, WRONG_ARGUMENTS, REPLACE, problem="the declaration is not reliamq's ({found})"),
)
"""The rules for a queue that can only be inspected over AMQP."""
DELAY_QUEUE = (
    always(
        "arguments",
        AS_DECLARED,
        f"{WRONG_DELAY} Or: {AT_MOST_ONCE}",
        REPLACE,
        problem="the arguments are not reliamq's ({found})",
    ),
    always("message-ttl", "none", WRONG_DELAY, REPLACE, RISKS),
    always("overflow", "reject-publish", AT_MOST_ONCE, REPLACE),
)
"""The rules for delay queues, which take precedence over those of `limits`."""

# --- queue arguments and policies -------------------------------------------------------------------------------------

OUT_OF_ORDER = "Two consumers may receive messages with the same key at once, and handle them out of order."
MESSAGES_EXPIRE = "The broker drops messages after this many milliseconds, even if they have not been handled."
QUEUE_EXPIRES = "The broker deletes the queue and its messages after this many milliseconds without a consumer."
DELIVERY_LIMITED = "A message is dropped after this many redeliveries, including those caused by restarts."
DROPS_WHEN_FULL = "A full queue drops its oldest messages, even if they have not been handled."
REJECTS_WHEN_FULL = "When the queue is full, publishing is rejected, and each retry duplicates it in other groups."
MAY_DROP = "If the queue gets a length limit, which a policy can set at any time, it drops its oldest messages."
REQUEUE_DELAYED = "Messages that a stopping worker requeues are redelivered after later messages with the same key."
CONSUMER_TIMES_OUT = "The broker closes the channel of a slow handler before reliamq renews the delivery."


def limits(settings: RabbitmqSettings) -> Sequence[Rule]:
    """Return the rules for settings that a queue gets from a policy, or from an argument with the prefix `x-`."""
    unlimited = f"at least {NO_DELIVERY_LIMIT}"
    ack_timeout_ms = int(settings.ack_timeout_seconds * 1000)
    shorten_timeout = f"Set a shorter 'ack_timeout_seconds', or: {REPLACE}"
    return (
        always("single-active-consumer", "true", OUT_OF_ORDER, REPLACE),
        always("message-ttl", "none", MESSAGES_EXPIRE, REPLACE),
        always("expires", "none", QUEUE_EXPIRES, REPLACE),
        always("delivery-limit", _is_unlimited, DELIVERY_LIMITED, REPLACE, required=unlimited),
        *(
            always(
                length, _lacks(DROPPING), DROPS_WHEN_FULL, REPLACE, required="none", problem=f"{length} is {{found}}"
            )
            for length in LENGTHS
        ),
        *(always(length, "none", REJECTS_WHEN_FULL, REPLACE, RISKS) for length in LENGTHS),
        always("overflow", "reject-publish", MAY_DROP, REPLACE, RISKS),
        always("delayed-retry-type", "disabled", REQUEUE_DELAYED, REPLACE),
        always("consumer-timeout", ack_timeout_ms, CONSUMER_TIMES_OUT, shorten_timeout, RISKS),
    )


def _is_unlimited(found: object) -> bool:
    return isinstance(found, int) and not 0 <= found < NO_DELIVERY_LIMIT


def of_policy(rules: Iterable[Rule], *, operator: bool) -> Sequence[Rule]:
    """Return copies of the rules whose fix is to clear the policy, or the operator policy if `operator` is set."""
    fix = f"rabbitmqctl clear_{'operator_' if operator else ''}policy {{host}} {{name}}"
    fix += "; or change the policy in the management UI."
    return [replace(rule, fix=fix) for rule in rules]


# --- nodes and clients ------------------------------------------------------------------------------------------------

UPGRADE = "Perform a rolling upgrade, as described in RabbitMQ's upgrade guide."
TOO_FEW_NODES = "With fewer nodes, either a message has only one copy, or one node failure stops publishing."
SPLIT_BRAIN = "New declarations reach only one side and may be discarded later, so a new group misses messages."
UNTESTED = "reliamq is tested with 3.10 and later. Earlier versions have no message TTL for quorum queues."
LOGS_DIVERGE = "The logs of a quorum queue's members may diverge, which loses messages (rabbitmq-server#13326)."
EARLY_CONFIRM = "A quorum queue may confirm a message before a majority has written it, so a crash loses it (ra#637)."
FULL_DISK = "If the disk fills up before the alarm is raised, the node crashes while writing its logs."
BLOCKED = "All publishers in the cluster are blocked until the alarm clears, and their messages end as unconfirmed."
PLAINTEXT = "An eavesdropper can read the credentials and messages, and then publish and acknowledge as this user."
LIMIT_DISK = (
    "disk_free_limit.absolute = 2GB in each rabbitmq.conf; "
    "until the next restart: rabbitmqctl -n {name} set_disk_free_limit 2GB; on a managed service, ask the provider."
)
ADD_NODES = "Add nodes: rabbitmqctl join_cluster; on a managed service, use a cluster deployment."
INSPECT_ALARMS = "Find out what uses its memory or disk: rabbitmq-diagnostics -n {name} alarms"


def _unaffected(first: str, fixed: str) -> Callable[[str], bool]:
    """Return a predicate that accepts versions before `first` and from `fixed` on."""
    return lambda found: not version_in(first) <= version_in(found) < version_in(fixed)


CLUSTER = (
    replicated(NODES, 3, TOO_FEW_NODES, ADD_NODES, problem="the number of nodes is {found}, but should be {required}"),
    replicated(
        "nodes that do not run", "none", QUORUM_AT_RISK, "Start them.", RISKS, problem="some nodes are down ({found})"
    ),
    always(
        STREAM_QUEUE,
        "true",
        AT_MOST_ONCE,
        "rabbitmqctl enable_feature_flag stream_queue",
        problem="the feature flag stream_queue is disabled",
    ),
)
NODE = (
    always(
        "partitions",
        "none",
        SPLIT_BRAIN,
        "Restart the nodes of one side, one by one.",
        passing=True,
        problem="a network partition has cut off {found}",
    ),
    always("version", _unaffected("0", "3.10"), UNTESTED, UPGRADE, RISKS, required="at least 3.10"),
    always("version", _unaffected("4.0", "4.0.7"), LOGS_DIVERGE, UPGRADE, RISKS, required="at least 4.0.7"),
    always("version", _unaffected("4.3", "4.3.3"), EARLY_CONFIRM, UPGRADE, RISKS, required="at least 4.3.3"),
    always("disk_free_limit", 1_000_000_000, FULL_DISK, LIMIT_DISK, RISKS),
    always("alarms", "none", BLOCKED, INSPECT_ALARMS, RISKS, problem="a resource alarm is in effect ({found})"),
)
CLIENT = (
    replicated("replicas", 3, "One node failure can lose the queues that it declares.", "Set 'replicas' to 3.", RISKS),
    always("tls", "on", PLAINTEXT, "Use rabbitmqs://.", NOTE, problem="it authenticates without TLS"),
)
