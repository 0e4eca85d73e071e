"""The outcomes of publishing a message, and the settlements of a delivery.

The three outcomes are separate classes, because only a rejected message may be discarded (P2). There is no settlement
for dead-lettering: reliamq stores the dead letter, and then acknowledges the message (C5).
"""

from __future__ import annotations

from datetime import timedelta
from enum import StrEnum

from reliamq.spi.messages import Delivery
from reliamq.spi.values import value


@value
class Confirmation:
    """The message is stored with the durability of its topic (P1).

    Attributes:
        message_id: The id of the message.
        position: Where the broker stored it, or None if the broker has no positions.
        duplicate: Whether the broker already had a message with this id, and stored nothing new (P4).
    """

    message_id: str
    position: str | None = None
    duplicate: bool = False


NOBODY_RECEIVES = (
    "so no consumer would receive it; start its consumer once, or name its groups: app.topic(…, groups=['…'])"
)
"""The end of the error detail for an unroutable message. It follows the name of the missing topic or group (P3)."""


class RejectionReason(StrEnum):
    """Why a message is certainly not stored."""

    UNROUTABLE = "unroutable"
    """The topic does not exist, or has no group that would receive the message (P3)."""
    TOO_LARGE = "too-large"
    """The message is larger than the limit of the topic or the broker (P6)."""
    INVALID = "invalid"
    """The broker or its client rejects the message as malformed."""
    REFUSED = "refused"
    """This user may not publish, or a policy of the broker forbids the message."""
    STORAGE_FULL = "storage-full"
    """The disk or the memory of the broker is full."""
    UNAVAILABLE = "unavailable"
    """The broker could not accept any message, for example because too few replicas were connected."""
    BEHIND = "behind"
    """Sending was not attempted: an earlier message with the same key was not confirmed, or the deadline had passed."""

    @property
    def judges_message(self) -> bool:
        """Whether the message itself is the cause. Only such a rejection counts as an attempt (O5).

        False if the broker was full or unavailable, or if sending was not attempted.
        """
        return self not in (RejectionReason.STORAGE_FULL, RejectionReason.UNAVAILABLE, RejectionReason.BEHIND)


@value
class Rejection:
    """The message is certainly not stored.

    Attributes:
        message_id: The id of the message.
        reason: The kind of rejection.
        detail: One human-readable sentence: what happened, why, and what to do.
        cause: The exception of the client library, if any.
    """

    message_id: str
    reason: RejectionReason
    detail: str
    cause: BaseException | None = None


@value
class InDoubt:
    """The message may or may not be stored. The sender retries with the same id.

    Attributes:
        message_id: The id of the message.
        detail: A human-readable description of the failure.
        cause: The exception of the client library, if any.
    """

    message_id: str
    detail: str
    cause: BaseException | None = None


Outcome = Confirmation | Rejection | InDoubt


@value
class Ack:
    """Acknowledges a delivery: the handler has finished, and its effect is durable (C1).

    The group does not receive the message again.

    Attributes:
        delivery: The delivery to acknowledge.
    """

    delivery: Delivery


@value
class Retry:
    """Requests redelivery after a failed attempt. The retry survives a crash of any process (C6).

    Attributes:
        delivery: The delivery that failed.
        delay: How long to wait. It is a duration, because the clocks of worker and broker may differ (O8).
        keep_order: True for a blocking retry: later messages with the same key wait. False for a non-blocking retry:
            they are delivered first.
        counts: Whether `failures` is incremented. It is not if, for example, the handler could not start because
            another worker held the lease of the effect.
        reason: One human-readable sentence, which is stored if the broker supports that.
    """

    delivery: Delivery
    delay: timedelta
    keep_order: bool = True
    counts: bool = True
    reason: str = ""


@value
class Release:
    """Returns an unhandled message to the broker, without counting an attempt (C8).

    The message keeps its position, and any consumer may receive it immediately.

    Attributes:
        delivery: The delivery to release.
    """

    delivery: Delivery


Settlement = Ack | Retry | Release
