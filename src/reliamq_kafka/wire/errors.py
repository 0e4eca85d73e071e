"""What the client's exceptions mean for a batch that was sent.

There are three meanings: the broker refused the batch and stored none of it; nothing is stored, but another attempt may
succeed; or nobody knows.  If a batch is refused, the partition's queue finds out which of its messages are to blame.
"""

from __future__ import annotations

from enum import Enum, auto

from aiokafka import errors
from aiokafka.errors import BrokerResponseError

from reliamq.spi import RejectionReason

__all__ = ["Fate", "InvalidRecordError", "fate_of"]


class InvalidRecordError(BrokerResponseError):
    """The broker refused a record as invalid, for example one without a key on a compacted topic."""

    errno = 87
    message = "INVALID_RECORD"
    description = "the broker refused the record as invalid"


# Without this the client would raise its unknown error, which leaves open whether a batch was stored
errors.kafka_errors.setdefault(InvalidRecordError.errno, InvalidRecordError)


class Fate(Enum):
    """What became of a batch that the broker neither confirmed nor refused."""

    AGAIN = auto()
    """The batch is not stored, for a reason outside it: a new producer must send it again."""
    UNKNOWN = auto()
    """The batch may be stored."""


_FATES: tuple[tuple[type[BaseException], RejectionReason | Fate], ...] = (
    (errors.MessageSizeTooLargeError, RejectionReason.TOO_LARGE),
    (errors.RecordListTooLargeError, RejectionReason.TOO_LARGE),
    (InvalidRecordError, RejectionReason.INVALID),
    (errors.InvalidTimestampError, RejectionReason.INVALID),
    (errors.InvalidTopicError, RejectionReason.UNROUTABLE),
    (errors.TopicAuthorizationFailedError, RejectionReason.REFUSED),
    (errors.ClusterAuthorizationFailedError, RejectionReason.REFUSED),
    (errors.PolicyViolationError, RejectionReason.REFUSED),
    (errors.UnsupportedForMessageFormatError, RejectionReason.REFUSED),
    # An earlier failure has broken the producer's numbering, so the broker did not look at this batch (aiokafka#1017)
    (errors.OutOfOrderSequenceNumber, Fate.AGAIN),
    (errors.UnknownProducerId, Fate.AGAIN),
    (errors.InvalidProducerEpoch, Fate.AGAIN),
    (errors.ProducerFenced, Fate.AGAIN),
    (errors.InvalidProducerIdMapping, Fate.AGAIN),
    (errors.ProducerClosed, Fate.AGAIN),
    (errors.KafkaTimeoutError, Fate.AGAIN),  # no room in the client's buffer
    (errors.CorruptRecordException, Fate.AGAIN),  # damaged on its way: the broker checked and did not store
)


def fate_of(error: BaseException) -> RejectionReason | Fate:
    """Return why the broker refused a batch and stored none of it, or else what became of the batch."""
    for kind, fate in _FATES:
        if isinstance(error, kind):
            return fate
    return Fate.UNKNOWN
