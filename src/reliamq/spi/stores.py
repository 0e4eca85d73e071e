"""Contracts for what is stored beside the broker: the outbox, and the processed ids, leases and locks of handlers.

They do not depend on a broker.  Sessions of the user's database have the type `Any` here, because this package does
not import SQLAlchemy.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Protocol, runtime_checkable

from reliamq.spi.messages import Message
from reliamq.spi.outcomes import Rejection
from reliamq.spi.values import value

CLAIM_BYTES = 4 * 2**20
"""The default limit for the bodies of the rows that a relay claims at once, in bytes."""

# --- outbox -----------------------------------------------------------------------------------------------------------


@value
class OutboxRow:
    """A row of the outbox that a relay has claimed.

    position: the row's number, also `Message.sequence`.  It grows within a key in the order of commits (O3).
    attempts: how often a broker has rejected the message (O5).
    replays: identifies the outbox's last replay when the row was claimed, or is 0.  If there was another one since, a
        confirmation of this claim does not count, because the broker may have lost the message (O7).
    """

    position: int
    message: Message
    attempts: int
    replays: int = 0


@dataclass(frozen=True, slots=True)
class ParkedRow:
    """A row of the outbox that is not sent any more, because the broker rejected it at every attempt (O5)."""

    row: OutboxRow
    error: str
    parked_at: datetime


@dataclass(frozen=True, slots=True)
class OutboxStatus:
    """How many rows the outbox has, and how old they are.

    waiting: rows that are not sent yet.  parked: rows that the broker rejected at every attempt.
    oldest_seconds: the age of the oldest waiting row, by the clock of the database.
    kept: sent rows that can be sent again.  kept_since: when the oldest of them was sent (O7).
    retrying: waiting rows that the broker has rejected.  attempts: the highest number of attempts among them (O5).
    """

    waiting: int
    parked: int
    oldest_seconds: float | None
    kept: int = 0
    kept_since: datetime | None = None
    retrying: int = 0
    attempts: int = 0


@dataclass(frozen=True, slots=True)
class KeptTopic:
    """The kept rows of one topic: how many, and when the first and the last were sent, by the clock of the database."""

    topic: str
    rows: int
    first_sent_at: datetime
    last_sent_at: datetime


@dataclass(frozen=True, slots=True)
class KeptWindow:
    """The sent rows of a period that the outbox still keeps, so that they can be sent again (O7).

    since, until: the beginning and the end of the period.  If `until` is None, it has no end.
    complete_from: rows that were sent before this moment may be gone, because they are kept for a limited time.
    oldest_sent_at: when the oldest kept row was sent, of any topic and period; None: no rows are kept.
    topics: the rows of the period, by topic.
    """

    since: datetime
    until: datetime | None
    complete_from: datetime
    oldest_sent_at: datetime | None
    topics: Sequence[KeptTopic]

    @property
    def rows(self) -> int:
        """The number of kept rows of the period, in all topics."""
        return sum(topic.rows for topic in self.topics)


class OutboxClaims(Protocol):
    """Gives a relay its next rows, and stores what became of them.  All times are by the clock of the database (O8).

    If the methods raise OSError or an error of SQLAlchemy, the relay waits and tries again.  Other errors end it.
    """

    async def claim(
        self, relay: str, *, limit: int, lease: timedelta, max_bytes: int = CLAIM_BYTES, resting: Sequence[str] = ()
    ) -> Sequence[OutboxRow]:
        """Claim the next rows for a relay, and return them in the order of each key (O3).

        Keys that another relay has claimed, or whose first row waits for its retry, are left out.  The claim of a relay
        that died ends with its lease.  On return no lock is held and no transaction is open.
        limit: the most rows.  max_bytes: once the bodies of the rows have this many bytes, no further row is claimed.
        relay: the name of the relay.  resting: topics from which no rows are claimed.
        Cancelled: a claim that was made ends with its lease.
        """
        ...

    async def settle(
        self, relay: str, *, confirmed: Sequence[OutboxRow], rejected: Sequence[tuple[OutboxRow, Rejection]]
    ) -> None:
        """Store in one transaction what the broker answered, and end the claim of `relay`.

        A confirmed row leaves the table, even if the claim was lost (O2).  If sent rows are kept, it can be replayed
        from then on.  There is one exception: a row that was claimed before the last replay stays and is sent again
        (O7).  A rejected row is sent again later, and is parked after its last attempt.  A rejection counts as an
        attempt only if the message itself was refused (O5).  All other rows of the claim are free for any relay.
        Cancelled: everything is stored, or nothing.
        """
        ...

    async def clean(self, *, limit: int) -> int:
        """Remove up to `limit` sent rows that were kept long enough, oldest first.  Return how many were removed."""
        ...


class OutboxStore(OutboxClaims, Protocol):
    """The outbox as people use it: they count its rows, look at them, send them again and remove them."""

    async def status(self) -> OutboxStatus:
        """Return how many rows wait, are parked, and are kept."""
        ...

    async def parked(self, *, limit: int) -> Sequence[ParkedRow]:
        """Return up to `limit` parked rows, oldest first."""
        ...

    async def requeue(self, message_ids: Sequence[str] | None, *, topics: Collection[str] | None = None) -> int:
        """Let parked rows with these ids be sent again, as if never tried, and return how many.  None: all ids.

        topics: leaves rows of other topics alone, because topics may share an id.  None: all topics.
        """
        ...

    async def purge(self, message_ids: Sequence[str] | None, *, topics: Collection[str] | None = None) -> int:
        """Remove parked rows for good, unsent, and return how many.  The arguments are those of `requeue`."""
        ...

    async def kept(
        self, *, since: datetime | timedelta, until: datetime | timedelta | None = None, topic: str | None = None
    ) -> KeptWindow:
        """Count the rows that `replay` would send again with the same arguments.  Raises the same errors."""
        ...

    async def replay(
        self, *, since: datetime | timedelta, until: datetime | timedelta | None = None, topic: str | None = None
    ) -> int:
        """Let the relay send again the kept rows that were sent from `since` until `until`.  Return how many (O7).

        The messages have their old ids and sequence numbers.  The rows of a key go in their old order, before its
        waiting rows.  A row is left out if a row with the same id is waiting already.
        since, until: a moment, or how long ago it was.  topic: only rows of this topic.
        Raises ConfigurationError if sent rows are not kept, a moment has no time zone, or a timedelta is not above 0.
        Cancelled: all of it is stored, or nothing.
        """
        ...


# --- idempotency ------------------------------------------------------------------------------------------------------


@value
class ProcessedId:
    """Identifies an effect that must happen once: one message of a topic, handled by one group (I1).

    message_type: tells apart two kinds of message with the same id, such as "placed" and "cancelled".  The name of the
        handler is not used, because it may change while messages are on their way.
    """

    topic: str
    group: str
    message_type: str
    message_id: str


@dataclass(frozen=True, slots=True)
class FencingToken:
    """A number that grows with each owner of a lease, so that other systems can refuse smaller, older ones (I3).

    name: the lock or the effect.  value: up to 63 bits.  The store decides where it begins, and by how much it grows.
    """

    name: str
    value: int


class EffectBusy(Exception):
    """A message cannot take effect now: another attempt is working on it, or the store cannot be reached.

    The message is tried again after `retry_after`, and no attempt counts.
    """

    def __init__(self, retry_after: timedelta, why: str = "in progress elsewhere") -> None:
        self.retry_after = retry_after
        super().__init__(f"{why}; try again after {retry_after.total_seconds():.1f} s")


class EffectGuard(Protocol):
    """Runs handlers' effects.  Each value of `effects=` has its guard; that of "repeatable" remembers nothing."""

    async def apply(self, identity: ProcessedId, effect: Callable[[Any], Awaitable[None]]) -> bool:
        """Run `effect` unless it has happened before.  Return whether it ran; then it is durable, and marked as done.

        The argument of `effect` depends on the guard: a FencingToken, None, or a database session whose transaction
        also stores the mark.  The mark is never stored before the effect (I1).
        Raises EffectBusy if the effect cannot start yet, and whatever `effect` raises.  Then nothing is marked, and
        the transaction is rolled back.  Raises LeaseLost if another worker has taken the lease meanwhile.
        Cancelled: the transaction is rolled back.  But if a cancellation or an outage comes during the commit, only the
        next delivery shows whether the effect is marked.
        """
        ...

    async def apply_in_thread(self, identity: ProcessedId, effect: Callable[[Any], None]) -> bool:
        """Do what `apply` does, but run a plain function in a thread.  If it gets a session, that is synchronous.

        Cancelled: a function that has started runs on in its thread, and may still take effect.
        """
        ...


@dataclass(frozen=True, slots=True)
class LeaseGrant:
    """The lease of one effect.  token: its fencing token.  seconds: how long the lease lasts without renewal."""

    identity: ProcessedId
    token: int
    seconds: float


@dataclass(frozen=True, slots=True)
class LeaseState:
    """Why there is no lease: the effect is done, or another worker has the lease for `busy_seconds` more.

    result: the bytes that `IdempotencyStore.complete` stored for a finished effect.
    """

    done: bool
    result: bytes | None = None
    busy_seconds: float = 0.0


class IdempotencyStore(Protocol):
    """Keeps leases and marks for handlers whose effects are not in a database (I3).  Its own clock says when they end.

    The methods raise StoreUnavailable, OSError or an error of SQLAlchemy when the store cannot be reached.  After such
    an error, or a cancellation, the call may still have been carried out.
    """

    async def acquire(self, identity: ProcessedId, *, lease: timedelta) -> LeaseGrant | LeaseState:
        """Take the lease of an effect for one worker, or return why that is not possible.  lease: how long it lasts."""
        ...

    async def extend(self, grant: LeaseGrant, *, lease: timedelta) -> bool:
        """Renew a lease.  Return False if another worker has it, or if the effect is marked as done."""
        ...

    async def complete(self, grant: LeaseGrant, *, result: bytes | None, keep: timedelta) -> bool:
        """Mark an effect as done, for the time `keep`.  Return False if another worker has taken the lease (I3).

        If a call set the mark and its answer was lost, the same call again returns True, too.
        result: bytes to store with the mark, for `LeaseState`.  reliamq itself stores none.
        """
        ...

    async def abandon(self, grant: LeaseGrant) -> None:
        """End the lease, because the effect failed.  The next attempt may start at once."""
        ...

    async def clean(self, *, limit: int) -> int:
        """Remove up to `limit` marks that were kept long enough, and return how many were removed (I5)."""
        ...


class DistributedLock(Protocol):
    """Locks between processes.  Each has a fencing token, because its lease can run out while its owner works (I4)."""

    def hold(self, name: str, *, lease: timedelta, wait: timedelta) -> AbstractAsyncContextManager[FencingToken]:
        """Hold the lock `name` while the `with` block runs, and renew its lease.

        Raises TimeoutError if another owner has the lock for longer than `wait`.  If the lease is lost, the block is
        cancelled and raises LeaseLost.  If the store cannot be reached, entering raises StoreUnavailable, OSError or an
        error of SQLAlchemy.  Then the lock may be taken all the same, until `lease` has passed.
        """
        ...


@runtime_checkable
class Leases(Protocol):
    """Keeps leases and locks on a server, not in the user's database.  Making this object connects to nothing.

    Entering one of its context managers raises BrokerUnavailable when nobody answers, NotPermitted when a right is
    missing, and DurabilityError when leases could be lost there.
    """

    def idempotency_store(self, *, remember: timedelta) -> AbstractAsyncContextManager[IdempotencyStore]:
        """Open the store for the leases of effects.

        remember: how long the last fencing token of an unfinished effect is kept after its lease.  The tokens must grow
            for as long as the message can come again (I5).
        """
        ...

    def lock(self) -> AbstractAsyncContextManager[DistributedLock]:
        """Open the locks, each of which only one process at a time can hold."""
        ...
