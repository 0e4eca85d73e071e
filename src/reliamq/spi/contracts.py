"""The contracts that a backend fulfils, in the order in which a message meets them.

The author of a backend writes these five classes, and the functions of `reliamq.spi.BackendHooks`.  Methods
take a batch, because brokers store many messages at once much faster than one by one.  An empty batch does nothing.
reliamq adds what callers want besides, such as single messages, retries and deadlines.

Letters with a number, such as P1, are the promises in `docs/promises.md`.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Protocol, runtime_checkable

from reliamq.spi.capabilities import Capabilities
from reliamq.spi.durability import Finding, TopicSpec
from reliamq.spi.messages import Delivery, Message
from reliamq.spi.outcomes import Outcome, Settlement

__all__ = ["Backend", "DeadLetterRecord", "DeadLetters", "Publisher", "Storage", "Subscription"]


class Storage(Protocol):
    """Creates topics and groups on the broker, and checks whether their messages are safe there."""

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Create the topics and groups that are missing, with the durability that `topics` ask for (S1).

        Several processes may do this at once.  Topics and groups that exist are never weakened or deleted.
        A group gets every message that is published from now on.  If its `start` is "earliest", a new group also gets
        the older messages that the topic still keeps (C9).
        Returns a finding for each thing whose settings still differ from those in `topics`.
        Raises BrokerUnavailable, NotPermitted, and ConfigurationError for a name that the broker does not allow.
        After an error or a cancellation, some topics and groups may have been created; another call creates the rest.
        """
        ...

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Read the broker's live settings, and return a finding for each that is unsafe (S2).  Change nothing.

        A setting that cannot be read is a finding too (`Severity.UNSEEN`).
        Raises BrokerUnavailable, and NotPermitted if this user may read too little for an audit.
        """
        ...


class Publisher(Protocol):
    """Stores messages on the broker, and says for each whether it is stored.

    Messages with the same `route` are sent one batch after another.  Otherwise a batch that must be sent again
    could be overtaken by the next one (P5).
    gathering_rounds: how many turns of the event loop reliamq waits between two batches.  Meanwhile callers who
        have just got an outcome can publish messages for the next batch.  Use 1 if a small batch is cheap, and more if
        a batch costs the same whatever its size.
    """

    gathering_rounds: int

    def route(self, message: Message) -> Hashable:
        """Return the place where the broker stores a message.  It is always the same for messages of one topic and key.

        When an application publishes, each batch has messages of one route only, so a place that is stuck, such as one
        partition, delays no other.  A batch from the outbox may mix routes.
        Return a constant if the backend stores all messages in one place.
        reliamq asks for every message, so this must be quick and must not ask the broker.
        """
        ...

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        """Store a batch of messages.  Wait until the fate of each message is known or the deadline passes.

        Returns one outcome for each message, in the given order (P2):
        Confirmation: stored to the durability of the topic (P1), for every group of the topic (P3).
        Rejection: certainly not stored; the message may be forgotten or corrected.
        InDoubt: perhaps stored; the caller sends the message again with the same id (P4).
        Messages of one key are stored in the given order, across calls too (P5).
        Raises BrokerUnavailable if no message could be tried.  If a single message fails, that is an outcome.
        Cancelled: every message without an outcome is in doubt.
        deadline: seconds of `time.monotonic()`.  After it, stop waiting, but cancel no call of the client library.
        chained: if a message is not confirmed, store no later message of its key in this call.  Reject those messages
            with `RejectionReason.BEHIND` (O3).  `reliamq.parts.chains` does that.
        """
        ...


class Subscription(Protocol):
    """Receives and settles the messages of one topic for one member of a group.  A member is one worker.

    lease_seconds: how long a delivery belongs to this member if `extend` does not renew it.
    """

    lease_seconds: float

    @property
    def withholds(self) -> bool:
        """True if messages are waiting that cannot be delivered until some current deliveries are released.

        reliamq then releases the deliveries that wait behind a slow message of their key (C3).
        """
        ...

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        """Return up to `limit` deliveries (C10).  If there are none yet, wait up to `wait` for the first one.

        Their messages have at most `max_bytes` together, but a single message is returned even if it is larger.
        The messages of a key come in order.  While one is not settled, later ones go to the same member or wait (C3).
        Receiving acknowledges nothing (C1).  A message that nobody settles is delivered again when its lease ends,
        marked `redelivered`, with the number of its attempts (C2, C4).
        A message that cannot be read is delivered as it is (C11).
        Raises BrokerUnavailable; reliamq waits and calls again.  Other errors, such as NotPermitted, end the worker.
        Cancelled: messages that were taken are delivered again after their lease, and no attempt counts.
        """
        ...

    def may_start(self, delivery: Delivery) -> bool:
        """Return whether the handler of a delivery may start: only while the delivery belongs to this member.

        reliamq asks before each start, so this must be quick and must not ask the broker.  After False it releases the
        delivery at once.
        A backend that must hand a share of the keys to another member returns False for all messages of that share.  It
        waits, as long as it can, for handlers that have started (C3).
        """
        ...

    async def begin(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        """Store that the handlers of these deliveries start (C4).  Return the deliveries that this member still has.

        If nobody settles a delivery after that, it counts as a crash: the next delivery has `crashes` one higher.
        reliamq calls this only for messages that were delivered before, so a first delivery costs nothing extra.
        Cancelled: the start may be stored, and then it counts.
        """
        ...

    async def extend(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        """Renew leases (C7).  Return the deliveries that this member still has.  Cancelled: some leases are renewed."""
        ...

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        """Tell the broker how deliveries ended.  When this returns, the broker has stored all settlements.

        Returns the settlements that came after the lease was lost.  They changed nothing for the new owner (C12).
        Settling a delivery twice is the same as settling it once.
        `Retry(keep_order=True)` also releases later messages of the key that this member holds.  They are delivered
        again, after the failed message.
        Raises BrokerUnavailable; reliamq repeats the same settlements.
        Cancelled: some deliveries are settled; the others are delivered again after their lease.
        """
        ...


@dataclass(frozen=True, slots=True)
class DeadLetterRecord:
    """A message that a group gave up, and why (C5).

    message: the message as it was published, with its body and headers.
    group: the group that gave it up.  handler: the name of the group's handler; empty if none was chosen.
    reason: class and text of the exception, or how often the process died.  traceback: empty, or perhaps only its end.
    attempts: how many attempts there were.  died_at: when the group gave the message up.
    position: where the broker kept the message before.
    """

    message: Message
    group: str
    handler: str
    reason: str
    traceback: str
    attempts: int
    died_at: datetime
    position: str


class DeadLetters(Protocol):
    """Keeps the messages that groups gave up, by topic, group and message id.  They do not expire (C5)."""

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        """Store dead letters, and return outcomes as `Publisher.send` does.  deadline: in monotonic seconds.

        If the message has a dead letter already, that is replaced: a process may have died before acknowledging it.
        """
        ...

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        """Return up to `limit` dead letters, oldest first.  Each argument that is not None must match."""
        ...

    async def remove(self, records: Sequence[DeadLetterRecord]) -> int:
        """Remove dead letters for good and return how many existed.

        reliamq calls this after a dead letter was published again and confirmed, or when a person asks for it.
        If the group gave up the same message again after `find`, `died_at` differs and the dead letter stays.
        """
        ...


@runtime_checkable
class Backend(Protocol):
    """Connects reliamq to the broker at one URL.  Making a backend connects to nothing yet.

    Each method returns a context manager that connects when it is entered and cleans up when it is left.  Entering it
    may raise BrokerUnavailable, and NotPermitted if this user lacks a right.
    name: the name of the plugin.  url: the URL without secrets.  capabilities: what the broker can do.
    """

    name: str
    url: str
    capabilities: Capabilities

    def storage(self) -> AbstractAsyncContextManager[Storage]:
        """Open a `Storage`.  Entering the context raises BrokerUnavailable if the broker does not answer."""
        ...

    def publisher(self) -> AbstractAsyncContextManager[Publisher]:
        """Open a `Publisher`.  Leaving the context need not wait: reliamq has all outcomes by then (P7)."""
        ...

    def subscription(self, topic: str, group: str, *, lease: timedelta) -> AbstractAsyncContextManager[Subscription]:
        """Join a declared group as a new member.  Leaving the context releases the deliveries that the member has (C8).

        lease: how long a delivery belongs to the member if `Subscription.extend` does not renew it.
        """
        ...

    def dead_letters(self) -> AbstractAsyncContextManager[DeadLetters]:
        """Open the dead letters of all topics."""
        ...
