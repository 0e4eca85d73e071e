"""Classifies the errors of a produce request.

A failed batch is rejected (none of it is stored), retriable (not stored, but a retry may succeed) or in doubt. For a
rejected batch, the partition's queue finds out which records caused the rejection.
"""

from __future__ import annotations

from enum import Enum, auto

from aiokafka import errors
from aiokafka.errors import BrokerResponseError

from reliamq.spi import RejectionReason

__all__ = ["BatchState", "InvalidRecordError", "classify_error"]


class InvalidRecordError(BrokerResponseError):
    """The broker refused a record as invalid, for example one without a key on a compacted topic."""

    errno = 87
    message = "INVALID_RECORD"
    description = "the broker refused the record as invalid"


# Otherwise aiokafka would raise UnknownError, which leaves the batch in doubt.
errors.kafka_errors.setdefault(InvalidRecordError.errno, InvalidRecordError)


class BatchState(Enum):
    """The state of a batch that the broker neither acknowledged nor rejected."""

    RETRIABLE = auto()
    """The batch is not stored, for a reason unrelated to its records. A new producer must send it again."""
    IN_DOUBT = auto()
    """The batch may be stored."""


_CLASSIFICATION: tuple[tuple[type[BaseException], RejectionReason | BatchState], ...] = (
    (errors.MessageSizeTooLargeError, RejectionReason.TOO_LARGE),
    (errors.RecordListTooLargeError, RejectionReason.TOO_LARGE),
    (InvalidRecordError, RejectionReason.INVALID),
    (errors.InvalidTimestampError, RejectionReason.INVALID),
    (errors.InvalidTopicError, RejectionReason.UNROUTABLE),
    (errors.TopicAuthorizationFailedError, RejectionReason.REFUSED),
    (errors.ClusterAuthorizationFailedError, RejectionReason.REFUSED),
    (errors.PolicyViolationError, RejectionReason.REFUSED),
    (errors.UnsupportedForMessageFormatError, RejectionReason.REFUSED),
    # An earlier failure broke the producer's sequence numbers, so the broker ignored this batch (aiokafka#1017).
    (errors.OutOfOrderSequenceNumber, BatchState.RETRIABLE),
    (errors.UnknownProducerId, BatchState.RETRIABLE),
    (errors.InvalidProducerEpoch, BatchState.RETRIABLE),
    (errors.ProducerFenced, BatchState.RETRIABLE),
    (errors.InvalidProducerIdMapping, BatchState.RETRIABLE),
    (errors.ProducerClosed, BatchState.RETRIABLE),
    (errors.KafkaTimeoutError, BatchState.RETRIABLE),  # the producer's buffer is full
    (errors.CorruptRecordException, BatchState.RETRIABLE),  # damaged in transit: the broker's CRC check failed
)


def classify_error(error: BaseException) -> RejectionReason | BatchState:
    """Return the reason if the broker rejected the batch, and otherwise the batch's state."""
    for error_type, result in _CLASSIFICATION:
        if isinstance(error, error_type):
            return result
    return BatchState.IN_DOUBT
