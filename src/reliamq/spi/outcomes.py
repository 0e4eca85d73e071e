"""Outcomes of sending a message, and settlements of a delivery.

Sending has three outcomes in three classes, because only a rejected message may be forgotten (P2).  There is no
settlement for a message that was given up: reliamq stores it as a dead letter, and then acknowledges it (C5).
"""

from __future__ import annotations

from datetime import timedelta
from enum import StrEnum

from reliamq.spi.messages import Delivery
from reliamq.spi.values import value


@value
class Confirmation:
    """The message is stored to the durability of its topic (P1).

    position: where the broker stored it, or None if the broker has no positions.
    duplicate: the broker had a message with this id already and stored nothing new (P4).
    """

    message_id: str
    position: str | None = None
    duplicate: bool = False


NOBODY_RECEIVES = "so nobody would receive it; start its consumer once, or name its groups: app.topic(…, groups=['…'])"
"""The end of the detail of an unroutable message, after the name of the topic or group that is missing (P3)."""


class RejectionReason(StrEnum):
    """Why a message is certainly not stored."""

    UNROUTABLE = "unroutable"
    """The topic does not exist, or has no group that would receive the message (P3)."""
    TOO_LARGE = "too-large"
    """The message is larger than the limit of the topic or the broker (P6)."""
    INVALID = "invalid"
    """The broker or its client refuses the message as malformed."""
    REFUSED = "refused"
    """This user may not publish, or a policy of the broker forbids the message."""
    STORAGE_FULL = "storage-full"
    """The disk or the memory of the broker is full."""
    UNAVAILABLE = "unavailable"
    """The broker could not take any message, for example because too few replicas were connected."""
    BEHIND = "behind"
    """Nobody tried, because an earlier message of the key was not confirmed, or the deadline had passed."""

    @property
    def judges_message(self) -> bool:
        """Whether the message itself is refused.  If the broker was full, away or not asked, no attempt counts (O5)."""
        return self not in (RejectionReason.STORAGE_FULL, RejectionReason.UNAVAILABLE, RejectionReason.BEHIND)


@value
class Rejection:
    """The message is certainly not stored.

    detail: one sentence for people: what happened, why, and what to do.
    cause: the exception of the client, if there was one.
    """

    message_id: str
    reason: RejectionReason
    detail: str
    cause: BaseException | None = None


@value
class InDoubt:
    """Nobody knows whether the message is stored.  The sender sends it again with the same id."""

    message_id: str
    detail: str
    cause: BaseException | None = None


Outcome = Confirmation | Rejection | InDoubt


@value
class Ack:
    """Says that the handler finished and its effect is durable (C1).  The group does not get the message again."""

    delivery: Delivery


@value
class Retry:
    """Says that the attempt failed.  The message comes again after a delay, even if everything crashes meanwhile (C6).

    delay: how long the message waits.  It is no time of day, because the clocks of worker and broker may differ (O8).
    keep_order: True: later messages of the key wait for this one.  False: they go first, because this one gives way.
    counts: True: `failures` grows by one.  False: it does not, for example because the handler could not start while
        another worker had the lease of the effect.
    reason: one sentence for people, stored if the broker has a place for it.
    """

    delivery: Delivery
    delay: timedelta
    keep_order: bool = True
    counts: bool = True
    reason: str = ""


@value
class Release:
    """Gives a message back unhandled.  Any member may get it at once, in its old place, and no attempt counts (C8)."""

    delivery: Delivery


Settlement = Ack | Retry | Release
