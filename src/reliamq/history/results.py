"""The results of a history lookup and of a reconciliation."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum

from reliamq.brokers.groups import UncheckedGroup

__all__ = [
    "AffectedGroup",
    "FailedAttempt",
    "GroupOutcome",
    "GroupState",
    "GroupTotals",
    "History",
    "MessageHistory",
    "MessageState",
    "Reconciliation",
    "ReconciliationStatus",
]


class MessageState(StrEnum):
    """How far a message has come on the publishing side."""

    DELAYED = "delayed"
    """It is committed, and not due yet."""
    UNSENT = "unsent"
    """It is in the outbox, and waits for a relay."""
    PARKED = "parked"
    """The broker has rejected every attempt to send it."""
    SENT = "sent"
    """The broker has confirmed it."""
    UNRECORDED = "unrecorded"
    """Only consumers know it, because it was published directly or its outbox row is gone."""


class GroupState(StrEnum):
    """What one consumer group has done with a message."""

    HANDLED = "handled"
    """The handler has finished."""
    SKIPPED = "skipped"
    """The group had no handler for it, it was addressed to another group, or it is older than the group."""
    DEAD = "dead"
    """It is in the dead-letter queue."""
    DROPPED = "dropped"
    """An operator has dropped its dead letter."""
    PENDING = "pending"
    """The group has not reached it yet."""
    RETRYING = "retrying"
    """An attempt has failed, and another one will follow."""
    MISSING = "missing"
    """The broker has confirmed it, but it has no effect and the broker will not deliver it."""
    UNKNOWN = "unknown"
    """The available records do not decide between the other states."""


@dataclass(frozen=True, slots=True)
class FailedAttempt:
    """A failed attempt, as recorded with the setting `history.keep`.

    Attributes:
        number: The number of the attempt, starting at 1.
        at: When it failed.
        error: The error, after redaction.
        retry_at: When the next attempt was due, or None if there was none.
    """

    number: int
    at: datetime
    error: str
    retry_at: datetime | None = None


@dataclass(frozen=True, slots=True)
class GroupOutcome:
    """The state of a message in one consumer group.

    Attributes:
        group: The name of the group.
        service: The name in the setting `services` of the service that runs the group, or None for this application.
        state: The state.
        at: When the message was handled, dead-lettered or dropped, if that is known.
        detail: Why the message is skipped or dead. If the state is unknown: why, and which setting would reveal it.
        failures: The recorded failed attempts, oldest first.
    """

    group: str
    service: str | None
    state: GroupState
    at: datetime | None = None
    detail: str = ""
    failures: Sequence[FailedAttempt] = ()


@dataclass(frozen=True, slots=True)
class MessageHistory:
    """Everything that is known about one message. The body is not included.

    Attributes:
        id: The message id.
        topic: The name of the topic.
        type: The message type.
        state: How far the message has come on the publishing side.
        key: The key, or None.
        tenant: The tenant, or None.
        service: The name in the setting `services` of the service that published it, or None for this application.
        correlation_id: The id that all messages of its chain share, or None.
        causation_id: The id of the message whose handler published it, or None.
        created_at: When it was added to the transaction that committed it.
        due_at: When a delayed message is or was due.
        sent_at: When the broker confirmed it.
        parked_at: When the relay parked it.
        error: Why the broker last rejected it.
        groups: Its state in each consumer group. Empty until it is sent.
        caused: The messages that its handlers published, oldest first.
    """

    id: str
    topic: str
    type: str
    state: MessageState
    key: bytes | None = None
    tenant: str | None = None
    service: str | None = None
    correlation_id: str | None = None
    causation_id: str | None = None
    created_at: datetime | None = None
    due_at: datetime | None = None
    sent_at: datetime | None = None
    parked_at: datetime | None = None
    error: str | None = None
    groups: Sequence[GroupOutcome] = ()
    caused: Sequence[MessageHistory] = ()


@dataclass(frozen=True, slots=True)
class History:
    """The result of a lookup by message id, key or correlation id.

    Attributes:
        messages: The first message of each chain, oldest first. The others are in `MessageHistory.caused`.
        is_truncated: Whether more messages matched than the limit allows.
        notes: What could not be searched, and how to fix that.
    """

    messages: Sequence[MessageHistory]
    is_truncated: bool = False
    notes: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class GroupTotals:
    """The reconciliation of one consumer group on one topic. `sent` is the sum of the seven counts that follow it.

    Attributes:
        topic: The name of the topic.
        group: The name of the group. It is empty if no group of the topic is known, and all messages are then unknown.
        service: The name in the setting `services` of the service that runs the group, or None for this application.
        tenant: The tenant, or None.
        sent: The messages that the broker confirmed in the time range.
        handled: How many of them the group has handled.
        skipped: How many were not meant for the group.
        dead: How many are dead letters.
        dropped: How many dead letters an operator has dropped.
        pending: How many are still on the broker, including those that wait for a retry.
        missing: How many are lost.
        unknown: How many the records cannot decide.
        repaired: How many of the missing messages this run has republished.
        missing_ids: The ids of the first missing messages. The list is incomplete if it is shorter than `missing`.
        unknown_reasons: Why messages are unknown, and which settings would reveal their state.
        replay_command: The command that sends the unknown messages again, without its `MODULE:APP`. It is None if
            there are none, or if a server could not be read.
        diverged: How many of the unknown messages the group has discarded as duplicates, although their key or body
            differs from that of the message that it has handled.
        diverged_ids: The ids of the first diverged messages. The list is incomplete if it is shorter than `diverged`.
        review_command: The command that marks the diverged messages as reviewed, without its `MODULE:APP`, or None.
        reviewed: How many of the handled messages were diverged until an operator marked them as reviewed.
    """

    topic: str
    group: str
    service: str | None = None
    tenant: str | None = None
    sent: int = 0
    handled: int = 0
    skipped: int = 0
    dead: int = 0
    dropped: int = 0
    pending: int = 0
    missing: int = 0
    unknown: int = 0
    repaired: int = 0
    missing_ids: Sequence[str] = ()
    unknown_reasons: Sequence[str] = ()
    replay_command: str | None = None
    diverged: int = 0
    diverged_ids: Sequence[str] = ()
    review_command: str | None = None
    reviewed: int = 0


@dataclass(frozen=True, slots=True)
class Reconciliation:
    """The comparison of sent and applied messages for a time range.

    Attributes:
        since: The start of the range, by the time at which messages were sent.
        until: The end of the range.
        groups: The totals of each topic, group and tenant.
        notes: What could not be checked, and how to fix that.
        is_complete: False if a broker or a database could not be read. The notes name it.
        unchecked: The groups whose records could not be read, and the topics whose list of groups is incomplete.
    """

    since: datetime
    until: datetime
    groups: Sequence[GroupTotals]
    notes: Sequence[str] = ()
    is_complete: bool = True
    unchecked: Sequence[UncheckedGroup] = ()

    @property
    def missing(self) -> int:
        """The number of missing messages in all groups."""
        return sum(totals.missing for totals in self.groups)

    @property
    def unknown(self) -> int:
        """The number of messages in all groups whose state is unknown."""
        return sum(totals.unknown for totals in self.groups)

    @property
    def diverged(self) -> int:
        """How many of the unknown messages in all groups are diverged; see `GroupTotals`."""
        return sum(totals.diverged for totals in self.groups)

    @property
    def repaired(self) -> int:
        """The number of missing messages in all groups that this run has republished."""
        return sum(totals.repaired for totals in self.groups)


@dataclass(frozen=True, slots=True)
class AffectedGroup:
    """A consumer group in which continuous reconciliation has found missing or unknown messages of one topic.

    Attributes:
        topic: The name of the topic.
        group: The name of the group. It is empty if no group of the topic is known.
        service: The name in the setting `services` of the service that runs the group. None for this application, and
            for a group that no readable service has recorded.
        missing: The number of missing messages.
        unknown: The number of messages whose state is unknown.
        diverged: How many of the unknown messages are diverged; see `GroupTotals`.
    """

    topic: str
    group: str
    service: str | None = None
    missing: int = 0
    unknown: int = 0
    diverged: int = 0


@dataclass(frozen=True, slots=True)
class ReconciliationStatus:
    """The latest result of continuous reconciliation.

    Attributes:
        checked_at: When the last check finished.
        verified_until: No message that was sent before this time is missing, pending or unknown. None if there is no
            such result yet.
        missing: The number of missing messages.
        unknown: The number of messages whose state is unknown.
        is_complete: False if the last check could not read a server, has not reached the newest messages or every
            tenant, or was run by a version of reliamq that does not list the broker's groups.
        topics: The topics that the result covers: those with kept rows in the outbox, except external ones.
        unchecked: Their groups that could not be checked, up to 30 for each outbox.
        diverged: How many of the unknown messages are diverged; see `GroupTotals`.
        affected: The groups with missing or unknown messages, summed over all tenants, worst first. Their counts may
            add up to less than the totals, such as during the check after a restore. The rest may be in any group.
    """

    checked_at: datetime
    verified_until: datetime | None
    missing: int
    unknown: int
    is_complete: bool = True
    topics: Sequence[str] = ()
    unchecked: Sequence[UncheckedGroup] = ()
    diverged: int = 0
    affected: Sequence[AffectedGroup] = ()
