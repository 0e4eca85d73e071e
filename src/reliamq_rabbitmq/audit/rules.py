"""The rules of the audit: what must hold on RabbitMQ so that a confirmed message is not lost.

The `fix` of a rule says what to do.  Besides the names in braces that `reliamq.parts.rules.Rule` explains, it
may contain `{host}`, which stands for the option that names the virtual host, and `{grow}`, which stands for the
command that adds members to the queues that are judged together.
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

RISKS, NOTE = Severity.RISKS, Severity.NOTE
always = partial(Rule, needed_for=Durability.DEVELOPMENT)
"""A rule that one machine can keep as well as several."""
copies = partial(Rule, needed_for=Durability.REPLICATED)
"""A rule that only several machines can keep.  Breaking it is one step milder where one copy is enough: a quorum queue
confirms from the disk.
"""

# --- words that values and rules share --------------------------------------------------------------------------------

AS_DECLARED = "as reliamq declares it"
UNWANTED = "none, and nobody asks for the group here"
STRANGERS = "none bound, and other queues or exchanges are"
DROPPING = "and a full queue drops its oldest messages"
NO_MAJORITY = "which is no majority"
LENGTHS = ("max-length", "max-length-bytes")
STREAM_QUEUE = "feature flag stream_queue"


def _lacks(words: str) -> Callable[[object], bool]:
    return lambda found: words not in str(found)


# --- topics, groups and their exchanges -------------------------------------------------------------------------------

DECLARE = "Start the application once, or call 'await app.declare()'."
UNBIND = "Delete the bindings that reliamq did not make and that nobody needs."
REPLACE_EXCHANGE = "Stop the publishers, delete the exchange {name}, then call 'await app.declare()'."

UNROUTABLE = "Publishing is rejected as unroutable; nothing that was confirmed is lost."
NO_FACTS = "Nobody can publish, because what the topic was declared with is written there."
NOBODY = "Messages are confirmed because others get them, and no group does."
MORE = "These get each message too; when they are full, publishing is refused."
MISSES = "Messages are confirmed without this group where another group gets them."
FOREIGN = "Messages that other programs publish with routing keys of their own are confirmed, and no worker gets them."
UNHEARD = "The group's members do not hear of one another, and get no share of its messages."
GONE = (
    "What was in them is gone, and new messages are refused, or confirmed without them where another group gets them."
)
TWICE = "These queues get messages that belong to another queue too: they are handled twice, in any order."
STUCK = "What waits in the broker for a late retry does not come back to these queues."
HIDDEN = "What no queue of the group gets goes there, and is confirmed instead of refused."

TOPIC = (
    always("declaration", "declared", UNROUTABLE, DECLARE, RISKS),
    always("facts", "declared", NO_FACTS, DECLARE),
    always("groups", ("bound", "none bound"), NOBODY, DECLARE, required="bound"),
    always("groups", "bound", UNROUTABLE, DECLARE, RISKS),
    always("other bindings", "none", MORE, UNBIND, NOTE),
)
GROUP = (
    always("declaration", "declared", MISSES, DECLARE),
    always("binding", ("bound", UNWANTED), MISSES, DECLARE, required="bound"),
    always("binding", "bound", MISSES, DECLARE, RISKS),
    always("binding for other routing keys", "bound", FOREIGN, DECLARE, RISKS),
    always("members exchange", "declared", UNHEARD, DECLARE, RISKS),
    always("missing queues", "none", GONE, DECLARE),
    always("missing bindings", "none", MISSES, DECLARE),
    always("other bindings", "none", TWICE, UNBIND, RISKS),
    always("queues without late retries", "none", STUCK, DECLARE, RISKS),
)
ALTERNATE = always("alternate-exchange", "none", HIDDEN, REPLACE_EXCHANGE, RISKS)
EXCHANGE = (
    always("type", AS_DECLARED, "Messages reach other queues than they should, or none.", REPLACE_EXCHANGE),
    always("durable", "true", "Its bindings are gone with its nodes, and messages go nowhere.", REPLACE_EXCHANGE),
    always("auto_delete", "false", "It is deleted with its last binding.", REPLACE_EXCHANGE),
    always("internal", "false", "Publishing to it is refused.", REPLACE_EXCHANGE),
    ALTERNATE,
)

# --- queues -----------------------------------------------------------------------------------------------------------

REPLACE = "Have its messages handled, then: rabbitmqctl delete_queue {host} {name}; then call 'await app.declare()'."
REPLACE_EMPTY = REPLACE.replace("{name}", "{name} --if-empty")  # RabbitMQ has no such check for quorum queues
START = "Start the nodes that are away; never delete the queue, or a member that is away."

ONE_NODE = "Only a quorum queue is on more than one node; this one is lost with its own."
LAST_COPY = "The only copy of a confirmed message is lost with its node's disk."
TWO_COPIES = "With one node away nothing can be published, and one copy is left."
STANDSTILL = "Publishing and handling stop until a majority of the members is back."
ONE_MORE = "When a further member fails, publishing and handling may stop."
OTHERWISE = "It may drop messages, have them on one node alone, or hand them out in any order."
EARLY = "What waits here for a late retry comes back at another time than it should."
UNCONFIRMED = "What waits here for a late retry is handed on without a confirm, and is lost where that fails."

QUEUE = (
    always("type", "quorum", ONE_NODE, REPLACE_EMPTY),
    always("durable", "true", "A transient queue and its messages are gone with its node.", REPLACE_EMPTY),
    always("auto_delete", "false", "It is deleted, messages and all, with its last consumer.", REPLACE_EMPTY),
    always("exclusive", "false", "It is deleted, messages and all, with its owner's connection.", REPLACE_EMPTY),
)
MEMBERS = (
    copies("members", 2, LAST_COPY, "{grow}", required="at least 3"),
    copies("members", 3, TWO_COPIES, "{grow}", RISKS),
    copies("members online", _lacks(NO_MAJORITY), STANDSTILL, START, required="all", passing=True),
    copies("members online", "all", ONE_MORE, START, RISKS, passing=True),
)
PROBED = (
    always("declaration", _lacks("missing"), GONE, DECLARE, required="declared"),
    always("declaration", AS_DECLARED, OTHERWISE, REPLACE),
)
"""For a queue of which only AMQP tells something."""
WAITING = (
    always("arguments", AS_DECLARED, f"{EARLY} Or: {UNCONFIRMED}", REPLACE),
    always("message-ttl", "none", EARLY, REPLACE, RISKS),
    always("overflow", "reject-publish", UNCONFIRMED, REPLACE),
)
"""For the queues in which late retries wait; the limits of every queue come after these."""

# --- what a queue's arguments set, or a policy ------------------------------------------------------------------------

ANY_ORDER = "Two members may get messages of one key at once: they are handled in any order."
EXPIRES = "The broker removes messages that are so many milliseconds old, handled or not."
DELETED = "The broker deletes the queue, messages and all, when nobody consumes from it for so many milliseconds."
GIVEN_UP = "A message that was given back so often, by restarts too, is dropped."
DROPS = "A full queue drops its oldest messages, handled or not."
REFUSES = "When it is full, publishing is refused; groups with room have the message, again with each try."
MAY_DROP = "With a limit of its length, which a policy can set at any time, its oldest messages are dropped."
LATE = "What a worker gives back when it stops comes back after later messages of its key."
TAKEN_BACK = "The broker takes back what a slow handler holds, by closing the channel, before reliamq renews it."


def limits(settings: RabbitmqSettings) -> Sequence[Rule]:
    """Return the rules for settings that a queue gets from its arguments or a policy, such as `max-length`."""
    unlimited, held = f"at least {NO_DELIVERY_LIMIT}", int(settings.ack_timeout_seconds * 1000)
    return (  # the arguments of a queue have an `x-` before these names
        always("single-active-consumer", "true", ANY_ORDER, REPLACE),
        always("message-ttl", "none", EXPIRES, REPLACE),
        always("expires", "none", DELETED, REPLACE),
        always("delivery-limit", _is_no_limit, GIVEN_UP, REPLACE, required=unlimited),
        *(always(length, _lacks(DROPPING), DROPS, REPLACE, required="none") for length in LENGTHS),
        *(always(length, "none", REFUSES, REPLACE, RISKS) for length in LENGTHS),
        always("overflow", "reject-publish", MAY_DROP, REPLACE, RISKS),
        always("delayed-retry-type", "disabled", LATE, REPLACE),
        always("consumer-timeout", held, TAKEN_BACK, f"Set a shorter 'ack_timeout_seconds', or: {REPLACE}", RISKS),
    )


def _is_no_limit(found: object) -> bool:
    return isinstance(found, int) and not 0 <= found < NO_DELIVERY_LIMIT


def of_policy(rules: Iterable[Rule], *, operator: bool) -> Sequence[Rule]:
    """Return the same rules with another `fix`: to clear the policy.  operator: whether operators have set it."""
    fix = f"rabbitmqctl clear_{'operator_' if operator else ''}policy {{host}} {{name}}"
    return [replace(rule, fix=fix) for rule in rules]


# --- nodes and clients ------------------------------------------------------------------------------------------------

UPGRADE = "Upgrade the nodes one by one, as RabbitMQ's own guide says."
TOO_FEW = "With fewer, either the only copy of a message can be lost, or one node away stops publishing."
FORGOTTEN = "What is declared now is known to one side alone and forgotten later: a new group misses its messages."
UNTESTED = "reliamq is tested with 3.10 and later; before it no message of a quorum queue can wait for a time."
DIVERGING = "Logs of a quorum queue's members may diverge, which loses messages (rabbitmq-server#13326)."
UNWRITTEN = "A quorum queue may confirm what a majority has not written: a crash loses it (ra#637)."
FULL_DISK = "A disk that fills up before its alarm is raised takes the node down while it writes its logs."
BLOCKED = "Every publisher of the cluster waits until the alarm is over, and then fails as unconfirmed."
READABLE = "Who listens on the network reads user, password and messages, and can publish and settle in their name."
LIMIT_DISK = (
    "disk_free_limit.absolute = 2GB in each rabbitmq.conf; "
    "until the next restart: rabbitmqctl -n {name} set_disk_free_limit 2GB"
)


def _is_not_in(first: str, mended: str) -> Callable[[str], bool]:
    """Return a function that returns True for versions before `first` and from `mended` on, which lack a fault."""
    return lambda found: not version_in(first) <= version_in(found) < version_in(mended)


CLUSTER = (
    copies("nodes", 3, TOO_FEW, "Add nodes: rabbitmqctl join_cluster"),
    copies("nodes that do not run", "none", ONE_MORE, "Start them.", RISKS),
    always(STREAM_QUEUE, "true", UNCONFIRMED, "rabbitmqctl enable_feature_flag stream_queue"),
)
NODE = (
    always("partitions", "none", FORGOTTEN, "Restart the nodes of one side, one by one.", passing=True),
    always("version", _is_not_in("0", "3.10"), UNTESTED, UPGRADE, RISKS, required="at least 3.10"),
    always("version", _is_not_in("4.0", "4.0.7"), DIVERGING, UPGRADE, RISKS, required="at least 4.0.7"),
    always("version", _is_not_in("4.3", "4.3.3"), UNWRITTEN, UPGRADE, RISKS, required="at least 4.3.3"),
    always("disk_free_limit", 1_000_000_000, FULL_DISK, LIMIT_DISK, RISKS),
    always(
        "alarms", "none", BLOCKED, "See what fills its memory or disk: rabbitmq-diagnostics -n {name} alarms", RISKS
    ),
)
CLIENT = (
    copies("replicas", 3, "The queues that it declares can be lost with one node.", "Set 'replicas' to 3.", RISKS),
    always("tls", "on", READABLE, "Use rabbitmqs://.", NOTE),
)
