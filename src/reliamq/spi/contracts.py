"""The protocols that a backend implements, in the order in which a message passes through them.

A backend consists of these five classes and the hooks of `reliamq.spi.BackendHooks`. Methods take batches, because
brokers store a batch much faster than single messages. An empty batch is a no-op. reliamq builds conveniences such as
single messages, retries and deadlines on top.

Labels such as P1 refer to the promises in `docs/reference/promises.md`.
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
    """Creates topics and consumer groups on the broker, and audits their durability."""

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Create the missing topics and groups, with the durability that `topics` require (S1).

        Several processes may call this concurrently. Existing topics and groups are never weakened or deleted. A group
        receives every message that is published from now on. If its `start` is "earliest", a new group also receives
        the older messages that the topic still retains (C9).

        After an error or a cancellation, some topics and groups may have been created. Another call creates the rest.

        Returns:
            A finding for each resource whose settings still differ from those in `topics`.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
            NotPermitted: The user lacks a permission.
            ConfigurationError: The broker does not allow a name.
        """
        ...

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        """Check the broker's live settings, without changing anything (S2).

        Returns:
            A finding for each setting that is unsafe, or that cannot be read (`Severity.UNSEEN`).

        Raises:
            BrokerUnavailable: The broker cannot be reached.
            NotPermitted: The user may not read enough for an audit.
        """
        ...


class Publisher(Protocol):
    """Stores messages on the broker, and reports an outcome for each.

    reliamq sends the batches of one `route` sequentially. Otherwise the next batch could overtake a batch that must be
    retried (P5).

    Attributes:
        gathering_rounds: How many event loop iterations reliamq lingers between two batches, so that callers that have
            just received an outcome can add messages to the next batch. Use 1 if small batches are cheap, and more if
            the cost of a batch does not depend on its size.
    """

    gathering_rounds: int

    def route(self, message: Message) -> Hashable:
        """Return where the broker stores a message, such as its partition.

        The route is always the same for messages of one topic and key. Return a constant if the backend stores all
        messages in one place. This is called for every message, so it must be fast and must not contact the broker.

        When an application publishes directly, each batch has a single route, so a stalled partition delays no other. A
        batch from the outbox may mix routes.
        """
        ...

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        """Publish a batch, and wait until each message has an outcome or the deadline passes.

        Messages with the same key are stored in the given order, also across calls (P5). The failure of a single
        message is an outcome, not an exception. If the call is cancelled, every message without an outcome is in doubt.

        A message reaches every group that was declared before the call, even after this publisher was opened (C9). A
        replay, which has `only_group`, is delivered however often that group has already finished the same id (C5).

        Args:
            batch: The messages.
            deadline: When to stop waiting, in seconds of `time.monotonic()`. Do not cancel calls of the client library
                when it passes.
            chained: If true and a message is not confirmed, this call must not store later messages with the same key.
                Reject them with `RejectionReason.BEHIND` (O3). `reliamq.parts.chains` implements this.

        Returns:
            One outcome per message, in input order (P2). `Confirmation`: stored with the topic's durability (P1), for
                every group of the topic (P3). `Rejection`: certainly not stored, so it may be discarded or corrected.
                `InDoubt`: possibly stored, so the caller retries with the same id (P4).

        Raises:
            BrokerUnavailable: Sending could not be attempted for any message.
        """
        ...


class Subscription(Protocol):
    """Receives and settles the messages of one topic, for one consumer (worker) of a group.

    Attributes:
        lease_seconds: How long this consumer owns a delivery unless `extend` renews the lease.
    """

    lease_seconds: float

    @property
    def withholds(self) -> bool:
        """Whether pending messages cannot be delivered until some current deliveries are released.

        If true, reliamq releases the deliveries that are queued behind a slow message with the same key (C3).
        """
        ...

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        """Return the next deliveries (C10).

        Messages with the same key are delivered in order. While a message is unsettled, later messages with its key go
        to the same consumer or wait (C3). Receiving acknowledges nothing (C1). An unsettled message is delivered again
        when its lease expires, marked `redelivered` and with its attempt counts (C2, C4). A malformed message is
        delivered as it is (C11).

        A backend may limit how many unsettled messages of one key a consumer holds, but must allow at least five.

        If the call is cancelled, messages that were already fetched are redelivered when their lease expires, and no
        attempt is counted.

        Args:
            limit: The maximum number of deliveries.
            max_bytes: The maximum total size of their messages. A single message is returned even if it is larger.
            wait: How long to wait for the first message if none is available.

        Raises:
            BrokerUnavailable: reliamq waits and calls again. Any other error, such as `NotPermitted`, stops the worker.
        """
        ...

    def may_start(self, delivery: Delivery) -> bool:
        """Return whether this consumer still owns a delivery, so that its handler may start.

        reliamq calls this before each handler, so it must be fast and must not contact the broker. If it returns False,
        reliamq releases the delivery immediately. It asks again while the handler waits for a connection or a thread.

        During a rebalance, a backend returns False for the messages of a partition that it is about to release. It
        waits as long as it can for the handlers that have already started (C3).
        """
        ...

    async def begin(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        """Record on the broker that the handlers of these deliveries are starting (C4).

        If a delivery is never settled after that, it counts as a crash: `crashes` is one higher in the next delivery.
        reliamq calls this only for redelivered messages, so a first delivery has no extra cost.

        If the call is cancelled, the start may have been recorded, and then it counts.

        Returns:
            The deliveries that this consumer still owns.
        """
        ...

    async def extend(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        """Renew the leases of deliveries (C7).

        If the call is cancelled, only some of the leases may have been renewed.

        Returns:
            The deliveries that this consumer still owns.
        """
        ...

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        """Acknowledge, retry or release deliveries. On return, the broker has stored all settlements.

        Settling a delivery is idempotent. `Retry(keep_order=True)` also releases the later messages with the same key
        that this consumer holds. They are redelivered after the failed message.

        If the call is cancelled, some deliveries may be settled. The others are redelivered when their lease expires.

        Returns:
            The settlements that arrived after their lease was lost. They had no effect on the new owner (C12).

        Raises:
            BrokerUnavailable: reliamq retries with the same settlements.
        """
        ...


@dataclass(frozen=True, slots=True)
class DeadLetterRecord:
    """A message that a group has dead-lettered, and the reason (C5).

    Attributes:
        message: The message as it was published, with its body and headers.
        group: The group that dead-lettered it.
        handler: The name of the handler, or empty if none was selected.
        reason: The class and message of the exception, or how often the process crashed.
        traceback: The traceback, which may be truncated or empty.
        attempts: The number of attempts.
        died_at: When the message was dead-lettered.
        position: The message's original position on the broker.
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
    """The dead-letter queue, with one dead letter for each message and group. Dead letters do not expire (C5).

    Messages of one topic can share an id. If they differ in their type, their header `tenant` or their body, each has
    its own dead letter.
    """

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        """Store dead letters.

        An existing dead letter of the same message is replaced, because a process may have crashed before it
        acknowledged the message.

        Args:
            records: The dead letters.
            deadline: When to stop waiting, in seconds of `time.monotonic()`.

        Returns:
            One outcome per record, as for `Publisher.send`.
        """
        ...

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        """Return up to `limit` dead letters, oldest first. Each filter that is not None must match."""
        ...

    async def remove(self, records: Sequence[DeadLetterRecord]) -> int:
        """Delete dead letters permanently, and return how many of them existed.

        reliamq calls this after the replay of a dead letter was confirmed, or when an operator drops it. If the group
        has dead-lettered the same message again since `find`, `died_at` differs and the new dead letter is kept.
        """
        ...


@runtime_checkable
class Backend(Protocol):
    """Connects reliamq to the broker at one URL. Creating a backend opens no connection.

    Each method returns a context manager that connects on entry and cleans up on exit. Entering it may raise
    `BrokerUnavailable`, or `NotPermitted` if the user lacks a permission.

    Attributes:
        name: The name of the plugin.
        url: The URL without secrets.
        capabilities: What the broker supports.
    """

    name: str
    url: str
    capabilities: Capabilities

    def storage(self) -> AbstractAsyncContextManager[Storage]:
        """Open a `Storage`. Entering the context raises `BrokerUnavailable` if the broker does not respond."""
        ...

    def publisher(self) -> AbstractAsyncContextManager[Publisher]:
        """Open a `Publisher`. Exiting the context need not flush, because reliamq has all outcomes by then (P7)."""
        ...

    def subscription(self, topic: str, group: str, *, lease: timedelta) -> AbstractAsyncContextManager[Subscription]:
        """Join a declared group as a new consumer. Exiting the context releases its unsettled deliveries (C8).

        Args:
            topic: The name of the topic.
            group: The name of the consumer group.
            lease: How long the consumer owns a delivery unless `Subscription.extend` renews the lease.
        """
        ...

    def dead_letters(self) -> AbstractAsyncContextManager[DeadLetters]:
        """Open the dead-letter queue of all topics."""
        ...
