"""Contracts for the state outside the broker: the outbox, the inbox, leases and locks.

They are independent of the broker. Database sessions are typed as `Any`, because this package does not import
SQLAlchemy.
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
"""The default limit on the total body size of the rows in one claim, in bytes."""

# --- outbox -----------------------------------------------------------------------------------------------------------


@value
class OutboxRow:
    """An outbox row that a relay has claimed.

    Attributes:
        position: The row's number, which is also `Message.sequence`. Within a key, it increases in commit order (O3).
        message: The message to publish.
        attempts: How often a broker has rejected the message (O5).
        replays: Identifies the outbox's latest replay at the time of the claim, or is 0. If another replay has happened
            since, a confirmation of this claim is ignored, because the broker may have lost the message (O7).
    """

    position: int
    message: Message
    attempts: int
    replays: int = 0


@dataclass(frozen=True, slots=True)
class ParkedRow:
    """An outbox row that is no longer sent, because the broker rejected it on every attempt (O5).

    Attributes:
        row: The row.
        error: The last error.
        parked_at: When the row was parked.
    """

    row: OutboxRow
    error: str
    parked_at: datetime


@dataclass(frozen=True, slots=True)
class OutboxStatus:
    """The size and age of the outbox's backlog.

    Attributes:
        waiting: The number of pending rows.
        parked: The number of rows that the broker rejected on every attempt.
        oldest_seconds: The age of the oldest pending row, by the database's clock.
        kept: The number of sent rows that are retained for replay (O7).
        kept_since: When the oldest retained row was sent.
        retrying: The number of pending rows that the broker has rejected at least once.
        attempts: The highest number of attempts among these rows (O5).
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
    """The retained rows of one topic. Times are by the database's clock.

    Attributes:
        topic: The name of the topic.
        rows: The number of rows.
        first_sent_at: When the first row was sent.
        last_sent_at: When the last row was sent.
    """

    topic: str
    rows: int
    first_sent_at: datetime
    last_sent_at: datetime


@dataclass(frozen=True, slots=True)
class KeptWindow:
    """The sent rows of a time range that the outbox retains for replay (O7).

    Attributes:
        since: The start of the range.
        until: The end of the range, or None if it is open-ended.
        complete_from: Rows that were sent before this time may have expired.
        oldest_sent_at: When the oldest retained row of any topic and time range was sent, or None if there is none.
        topics: The rows in the range, by topic.
    """

    since: datetime
    until: datetime | None
    complete_from: datetime
    oldest_sent_at: datetime | None
    topics: Sequence[KeptTopic]

    @property
    def rows(self) -> int:
        """The number of retained rows in the range, across all topics."""
        return sum(topic.rows for topic in self.topics)


class OutboxClaims(Protocol):
    """Lets a relay claim rows and record their outcomes. All times are by the database's clock (O8).

    If a method raises `OSError` or a SQLAlchemy error, the relay waits and retries. Any other error stops the relay.
    """

    async def claim(
        self, relay: str, *, limit: int, lease: timedelta, max_bytes: int = CLAIM_BYTES, resting: Sequence[str] = ()
    ) -> Sequence[OutboxRow]:
        """Claim the next rows for a relay.

        A key is skipped if another relay has claimed it, or if its first row is waiting for a retry. On return, no lock
        is held and no transaction is open. If the relay crashes or the call is cancelled, a claim that was made expires
        with its lease.

        Args:
            relay: The name of the relay.
            limit: The maximum number of rows.
            lease: How long the claim lasts.
            max_bytes: No further row is claimed once the bodies reach this total size.
            resting: Topics to exclude, because they are backing off.

        Returns:
            The rows, in order within each key (O3).
        """
        ...

    async def settle(
        self, relay: str, *, confirmed: Sequence[OutboxRow], rejected: Sequence[tuple[OutboxRow, Rejection]]
    ) -> None:
        """Record the broker's outcomes in one transaction, and end the claim of `relay`.

        A confirmed row leaves the table, even if the claim was lost (O2). If sent rows are retained, it can be replayed
        from then on. The exception is a row that was claimed before the latest replay: it stays, and is sent again
        (O7).

        A rejected row is retried later, and is parked after its last attempt. A rejection counts as an attempt only if
        the message itself was the cause (O5). All other rows of the claim are released to any relay.

        If the call is cancelled, either everything is stored or nothing.
        """
        ...

    async def clean(self, *, limit: int) -> int:
        """Delete up to `limit` sent rows whose retention has expired, oldest first, and return how many."""
        ...


class OutboxStore(OutboxClaims, Protocol):
    """The outbox with its administrative operations: count, inspect, requeue, purge and replay rows."""

    async def status(self) -> OutboxStatus:
        """Return the numbers of pending, parked and retained rows."""
        ...

    async def parked(self, *, limit: int) -> Sequence[ParkedRow]:
        """Return up to `limit` parked rows, oldest first."""
        ...

    async def requeue(self, message_ids: Sequence[str] | None, *, topics: Collection[str] | None = None) -> int:
        """Make parked rows pending again, with their attempts reset, and return how many.

        Args:
            message_ids: The ids of the rows, or None for all ids.
            topics: Affect only rows of these topics, because an id may occur in several. None means all topics.
        """
        ...

    async def purge(self, message_ids: Sequence[str] | None, *, topics: Collection[str] | None = None) -> int:
        """Delete parked rows without sending them, and return how many. The arguments are those of `requeue`."""
        ...

    async def kept(
        self, *, since: datetime | timedelta, until: datetime | timedelta | None = None, topic: str | None = None
    ) -> KeptWindow:
        """Count the rows that `replay` would resend with the same arguments. It raises the same errors."""
        ...

    async def replay(
        self, *, since: datetime | timedelta, until: datetime | timedelta | None = None, topic: str | None = None
    ) -> int:
        """Queue the retained rows that were sent in a time range for sending again, and return how many (O7).

        The messages keep their ids and sequence numbers. The rows of a key are sent in their original order, before its
        pending rows. A row is skipped if a row with the same id is already pending.

        Every group receives them. So the store from `Reliamq.outbox_store` does this only if that cannot repeat what a
        group has settled; see `reliamq.outbox.SqlOutboxStore.replay`.

        If the call is cancelled, either everything is stored or nothing.

        Args:
            since: The start of the range, as a time or as a duration before now.
            until: The end of the range, in the same form.
            topic: Replay only the rows of this topic.

        Raises:
            ConfigurationError: Sent rows are not retained, a time has no time zone, or a duration is not positive.
        """
        ...


# --- idempotency ------------------------------------------------------------------------------------------------------


class _Fingerprinted:
    """Has room for `reliamq.handlers.fingerprints`. That is no field, because stores build keys from the fields."""

    __slots__ = ("_fingerprint",)

    _fingerprint: int | None


@value
class ProcessedId(_Fingerprinted):
    """The deduplication key of an effect: one message of a topic, handled by one group (I1).

    Attributes:
        topic: The name of the topic.
        group: The name of the consumer group.
        message_type: Distinguishes messages with the same id, such as "placed" and "cancelled". The handler's name is
            not used, because it may change while messages are in flight.
        message_id: The id of the message.
    """

    topic: str
    group: str
    message_type: str
    message_id: str


@dataclass(frozen=True, slots=True)
class FencingToken:
    """A number that increases with each owner of a lease, so that other systems can reject a stale owner (I3).

    Attributes:
        name: The name of the lock or the effect.
        value: A number of up to 63 bits. The store chooses the initial value and the increments.
    """

    name: str
    value: int


class EffectBusy(Exception):
    """An effect cannot be applied now, because another attempt is in progress or the store is unreachable.

    The message is retried after `retry_after`, and no attempt is counted.
    """

    def __init__(self, retry_after: timedelta, why: str = "in progress elsewhere") -> None:
        self.retry_after = retry_after
        super().__init__(f"{why}; try again after {retry_after.total_seconds():.1f} s")


class EffectGuard(Protocol):
    """Makes a handler idempotent. Each value of `effects=` has a guard; the guard for "repeatable" stores nothing."""

    async def apply(self, identity: ProcessedId, effect: Callable[[Any], Awaitable[None]]) -> bool:
        """Run an effect unless it has already been applied.

        The processed id is never stored before the effect (I1). If `effect` raises, the exception propagates, no
        processed id is stored, and the transaction is rolled back.

        If the call is cancelled, the transaction is rolled back. But after a cancellation or an outage during the
        commit, only the next delivery shows whether the processed id was stored.

        Args:
            identity: The deduplication key.
            effect: Its argument depends on the guard: a `FencingToken`, None, or a database session whose transaction
                also stores the processed id.

        Returns:
            Whether the effect ran. If so, it is durable and recorded as processed.

        Raises:
            EffectBusy: The effect cannot start yet. Nothing is recorded, and the transaction is rolled back.
            LeaseLost: Another worker has taken the lease in the meantime.
        """
        ...

    async def apply_in_thread(self, identity: ProcessedId, effect: Callable[[Any], None]) -> bool:
        """Like `apply`, but run a synchronous function in a thread. If it takes a session, the session is synchronous.

        If the call is cancelled, a function that has started keeps running in its thread, and may still take effect.
        """
        ...


@dataclass(frozen=True, slots=True)
class LeaseGrant:
    """The lease of one effect.

    Attributes:
        identity: The deduplication key of the effect.
        token: The fencing token.
        seconds: How long the lease lasts without renewal.
    """

    identity: ProcessedId
    token: int
    seconds: float


@dataclass(frozen=True, slots=True)
class LeaseState:
    """The reason why a lease was not granted.

    Attributes:
        done: Whether the effect is complete. If not, another worker holds the lease.
        result: The bytes that `IdempotencyStore.complete` stored for a completed effect.
        busy_seconds: The remaining time of the other worker's lease.
    """

    done: bool
    result: bytes | None = None
    busy_seconds: float = 0.0


class IdempotencyStore(Protocol):
    """Stores leases and processed ids for handlers whose effects are outside a database (I3).

    Both expire by the store's own clock. The methods raise `StoreUnavailable`, `OSError` or a SQLAlchemy error if the
    store is unreachable. After such an error or a cancellation, the call may still have been executed.
    """

    async def acquire(self, identity: ProcessedId, *, lease: timedelta) -> LeaseGrant | LeaseState:
        """Acquire the exclusive lease of an effect for the duration `lease`, or return why that is not possible."""
        ...

    async def extend(self, grant: LeaseGrant, *, lease: timedelta) -> bool:
        """Renew a lease. Return False if another worker holds it, or if the effect is complete."""
        ...

    async def complete(self, grant: LeaseGrant, *, result: bytes | None, keep: timedelta) -> bool:
        """Record an effect as processed (I3).

        Args:
            grant: The lease of the effect.
            result: Bytes to store with the processed id, for `LeaseState`. reliamq itself stores none.
            keep: How long to retain the processed id.

        Returns:
            False if another worker has taken the lease. If a call succeeded but its reply was lost, repeating the call
                returns True.
        """
        ...

    async def abandon(self, grant: LeaseGrant) -> None:
        """Release the lease after the effect has failed. The next attempt may start immediately."""
        ...

    async def clean(self, *, limit: int) -> int:
        """Delete up to `limit` processed ids whose retention has expired, and return how many (I5)."""
        ...


class DistributedLock(Protocol):
    """Locks across processes. Each has a fencing token, because its lease can expire while its owner works (I4)."""

    def hold(self, name: str, *, lease: timedelta, wait: timedelta) -> AbstractAsyncContextManager[FencingToken]:
        """Hold a lock for the duration of the `with` block, and keep renewing its lease.

        If the store is unreachable, entering raises `StoreUnavailable`, `OSError` or a SQLAlchemy error. The lock may
        then be held nevertheless, until `lease` has passed.

        Raises:
            TimeoutError: Another owner has held the lock for longer than `wait`.
            LeaseLost: The lease was lost, and the block was cancelled.
        """
        ...


@runtime_checkable
class Leases(Protocol):
    """Stores leases and locks on a server other than the user's database. Creating it opens no connection.

    Entering one of its context managers raises `BrokerUnavailable` if the server does not respond, `NotPermitted` if a
    permission is missing, and `DurabilityError` if the server could lose leases.
    """

    def idempotency_store(self, *, remember: timedelta) -> AbstractAsyncContextManager[IdempotencyStore]:
        """Open the store for the leases of effects.

        Args:
            remember: How long the last fencing token of an incomplete effect is retained after its lease. Tokens must
                keep increasing for as long as the message can be redelivered (I5).
        """
        ...

    def lock(self) -> AbstractAsyncContextManager[DistributedLock]:
        """Open the store of locks. Only one process at a time can hold each lock."""
        ...
