"""Decides the state of one message in one consumer group. Nothing here does I/O.

A message is missing only on positive evidence: the group had to handle it, handling would have left a record that
still exists, and the broker will not deliver it. Every doubt makes it unknown.

Each database has its own clock. Times that are compared are therefore *local*: converted to `time.monotonic()`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from reliamq.brokers.backlog import Backlog, UnknownBacklog
from reliamq.history.results import FailedAttempt, GroupState

__all__ = [
    "EXPIRED",
    "MARGIN_SECONDS",
    "MAYBE_PENDING",
    "MISSING",
    "NO_EVENTS",
    "PENDING_OR_LOST",
    "RECORDED_RETRY",
    "UNLISTED_RETRIES",
    "BrokerView",
    "Expectation",
    "MessageEvents",
    "Period",
    "Sending",
    "Verdict",
    "Window",
    "decide",
    "may_be_same_type",
    "skipped",
    "unknown",
]

UNSPECIFIC_TYPES = ("", "plain")
"""The recorded types of an unreadable message, and of any message in the inbox of a plain external topic."""
MARGIN_SECONDS = 60.0
"""The tolerance for moments that are known only roughly, such as when a group was created or a row expires."""


class Verdict(NamedTuple):
    """The state of a message in a group.

    Attributes:
        state: The state.
        at: The Unix time at which the message was handled, dead-lettered or dropped, if that is known.
        detail: See `GroupOutcome.detail`.
        is_open: Whether the message still has to be checked again, because it may be or become missing.
        is_unlisted: Whether the message is unknown because it may be in a backlog that the broker has only counted.
    """

    state: GroupState
    at: float | None = None
    detail: str = ""
    is_open: bool = False
    is_unlisted: bool = False


def may_be_same_type(first: str, second: str) -> bool:
    """Return whether two records with the same topic and id can be about the same message."""
    return first == second or first in UNSPECIFIC_TYPES or second in UNSPECIFIC_TYPES


def skipped(reason: str) -> Verdict:
    """Return the verdict for a message that was not meant for the group."""
    return Verdict(GroupState.SKIPPED, detail=reason)


def unknown(reason: str, *, is_temporary: bool = False) -> Verdict:
    """Return the verdict for a message in doubt. If the doubt is temporary, a later check may resolve it."""
    return Verdict(GroupState.UNKNOWN, detail=reason, is_open=is_temporary)


MISSING = Verdict(GroupState.MISSING, is_open=True)
PENDING = Verdict(GroupState.PENDING, is_open=True)
RETRYING = Verdict(GroupState.RETRYING, is_open=True)
RECORDED_RETRY = RETRYING._replace(detail="a retry is recorded, but the broker cannot confirm that it still has it")
NO_SENT_ROW = unknown(
    "the message has no sent row; set outbox.keep, and publish with outbox.add instead of topic.publish"
)
EXPIRED = unknown("the inbox row may have expired; raise worker.processed_window in the service that runs the group")
MAYBE_PENDING = Verdict(
    GroupState.UNKNOWN,
    detail="the broker cannot list the whole backlog; check again when the group has caught up",
    is_open=True,
    is_unlisted=True,
)
PENDING_OR_LOST = MAYBE_PENDING._replace(
    detail="the broker only counts the backlog, so the message is pending or lost; check again when the group has "
    "caught up"
)
"""If more messages have this verdict than the backlog holds, the excess is certainly lost."""
UNLISTED_RETRIES = unknown(
    "the broker does not list the messages in non-blocking retries, and history.keep has not recorded one for this "
    "message; check again when the retries are over, or use --repair after a loss",
    is_temporary=True,
)
RETIRED = unknown(
    "the broker does not have the group, and no worker of it has run since the message was sent; start a worker, or "
    "run 'reliamq groups remove' if it is retired"
)


class Sending(NamedTuple):
    """When a message was sent.

    Attributes:
        id: The message id, as the broker has it.
        sent_at: The local time at which a relay recorded the broker's confirmation, or None if there is no sent row.
        first_sent_at: A local time that precedes every earlier confirmation too, or None if there was none.
    """

    id: str
    sent_at: float | None
    first_sent_at: float | None = None

    @property
    def earliest(self) -> float:
        """The local time before which no group can have handled the message."""
        if self.sent_at is None:
            return -math.inf
        return self.sent_at if self.first_sent_at is None else min(self.sent_at, self.first_sent_at)


@dataclass(frozen=True, slots=True)
class MessageEvents:
    """What `reliamq_history_event` says about a message in a group that has not handled it.

    Attributes:
        dropped: The verdict if its dead letter was dropped, and not replayed afterwards.
        resent_at: The local time of its last replay as a dead letter, or of its last repair.
        retry_at: The local time at which its next attempt was due, if its last failed attempt was to be retried.
        failures: Its failed attempts, oldest first.
    """

    dropped: Verdict | None = None
    resent_at: float = -math.inf
    retry_at: float = -math.inf
    failures: Sequence[FailedAttempt] = ()


NO_EVENTS = MessageEvents()


class Period(NamedTuple):
    """The verdict for messages that were sent at or after a local time."""

    start: float
    verdict: Verdict


class Window(NamedTuple):
    """The records of messages that were sent before the local time `until` may last only for `seconds`."""

    until: float
    seconds: float


@dataclass(frozen=True, slots=True)
class Expectation:
    """What it means if a message of one type has left the backlog of a group without any record.

    Attributes:
        periods: The last one that has started applies. The first starts at -inf.
        has_records: Whether handling leaves a record. Otherwise a pending message looks like a handled one.
        retention: For how many seconds after handling the record exists.
        can_skip_unseen: Whether a skipped message cannot be a dead letter, so that the broker need not be asked.
        retired_after: A group that the broker lacks may have been deleted on purpose before a message later than this.
        windows: Further limits of `retention`: that of the records of drops, and those of earlier deploys.
        unchanged_since: The group has had its current handler for all messages that were sent from this time on.
    """

    periods: Sequence[Period]
    has_records: bool = True
    retention: float = math.inf
    can_skip_unseen: bool = False
    retired_after: float = math.inf
    windows: Sequence[Window] = ()
    unchanged_since: float = math.inf

    @property
    def is_repeatable(self) -> bool:
        """Whether the group is known to have a handler that runs for every copy of a message."""
        return self.retention == math.inf and self.unchanged_since < math.inf

    def recorded_until(self, sent_at: float) -> float:
        """Return the local time until which no record of a message expires, given when it was first sent."""
        limits = [window.seconds for window in self.windows if sent_at < window.until]
        return sent_at + min([self.retention, *limits]) - MARGIN_SECONDS

    def tolerates_copy(self, sending: Sending, at: float) -> bool:
        """Return whether another copy of a message is harmless at a local time, unless it is dead or dropped.

        That is so if the handler is repeatable or would deduplicate it, and a drop would still be on record.
        """
        is_expected = sending.sent_at is not None and sending.sent_at >= self.unchanged_since
        return is_expected and at <= self.recorded_until(sending.earliest)

    def without_record(self, sent_at: float | None) -> Verdict:
        """Return the verdict for a message that was sent at this local time, or at an unknown time."""
        if sent_at is None:
            verdict = self.periods[0].verdict
            return verdict if len(self.periods) == 1 and verdict is not MISSING else NO_SENT_ROW

        index = -1
        while sent_at < self.periods[index].start:
            index -= 1
        return self.periods[index].verdict


class BrokerView(NamedTuple):
    """What the broker had for a message and a group. The backlog was read first, and then the dead letters.

    Attributes:
        observed_at: The local time just before the backlog was read.
        backlog: The backlog, or the reason why it or the dead letters could not be read.
        dead: The verdict if the message has a dead letter.
    """

    observed_at: float
    backlog: Backlog | UnknownBacklog
    dead: Verdict | None = None


def decide(
    sending: Sending, expectation: Expectation, events: MessageEvents, view: BrokerView | None, now: float
) -> Verdict | None:
    """Return the state of a message that a group has no record of handling, or None if that takes a `view`.

    Args:
        sending: When the message was sent.
        expectation: What the absence of a record means.
        events: The events of the message. They and the inbox must have been read after `view`.
        view: What the broker had, or None if it has not been asked.
        now: The local time, no earlier than the read of the inbox.
    """
    absence = expectation.without_record(sending.sent_at)
    is_skipped = absence.state is GroupState.SKIPPED
    if view is None:
        return absence if is_skipped and expectation.can_skip_unseen else None

    if view.dead is not None:
        return view.dead

    backlog = view.backlog
    is_listed = isinstance(backlog, Backlog) and sending.id in backlog.pending_ids
    if events.dropped is not None and not is_listed:  # an outbox replay redelivers even a dropped message
        return events.dropped
    if is_skipped:
        return absence

    if isinstance(backlog, UnknownBacklog):
        return unknown(backlog.reason, is_temporary=True) if expectation.has_records else absence

    if (waiting := _find_in_backlog(sending, expectation, events, view.observed_at, backlog)) is not None:
        return waiting

    if sending.sent_at is None:
        return absence
    if not backlog.is_declared and sending.sent_at > expectation.retired_after:
        return RETIRED

    has_expired = now > expectation.recorded_until(sending.earliest)
    if backlog.unlisted and expectation.has_records:
        is_countable = absence is MISSING and not has_expired and backlog.max_unlisted is not None
        return PENDING_OR_LOST if is_countable else MAYBE_PENDING
    if absence is not MISSING:
        return absence
    if backlog.unlisted_retries:
        return EXPIRED._replace(is_open=True) if has_expired else UNLISTED_RETRIES

    return EXPIRED if has_expired else MISSING


def _find_in_backlog(
    sending: Sending, expectation: Expectation, events: MessageEvents, observed_at: float, backlog: Backlog
) -> Verdict | None:
    """Return the verdict for a message that the broker may still deliver, or None."""
    waiting = RETRYING if events.retry_at > events.resent_at or sending.id in backlog.retrying_ids else PENDING
    if sending.id in backlog.pending_ids:
        return waiting
    if not expectation.has_records:  # so it may just as well have been handled
        return None
    if backlog.unlisted_retries and events.retry_at > observed_at:
        return RECORDED_RETRY
    if sending.sent_at is None:
        return None

    # The listing lacks what was sent, replayed or repaired after it
    last_sent_at = max(sending.sent_at, events.resent_at)
    return waiting if last_sent_at >= observed_at else None
