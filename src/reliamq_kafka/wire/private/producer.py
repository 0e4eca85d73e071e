"""Corrections to aiokafka's idempotent producer, and a faster record batch."""

from __future__ import annotations

import secrets
from collections import defaultdict

from aiokafka import AIOKafkaProducer, TopicPartition
from aiokafka.producer.message_accumulator import BatchBuilder

from reliamq_kafka.wire.records import Headers

__all__ = ["Batch", "force_close", "is_closed", "use_random_epoch", "wrap_sequence_numbers"]


class Batch(BatchBuilder):  # type: ignore[misc]  # the client has no types
    """A record batch for aiokafka's producer."""

    _relative_offset: int

    def put(self, timestamp: int, key: bytes | None, value: bytes | None, headers: Headers) -> bool:
        """Append a record, and return whether it fits. `timestamp` is in Unix milliseconds, or -1 for none."""
        # Twice as fast as aiokafka's `append`, which checks for serializers.
        relative_offset = self._relative_offset
        if self._builder.append(relative_offset, timestamp, key, value, headers) is None:
            return False
        self._relative_offset = relative_offset + 1
        return True


class _SequenceNumbers(defaultdict[TopicPartition, int]):
    def __setitem__(self, part: TopicPartition, number: int) -> None:
        super().__setitem__(part, number % 2**31)


def wrap_sequence_numbers(producer: AIOKafkaProducer) -> None:
    """Make a producer's sequence numbers wrap to 0 after 2**31 - 1, as in Kafka's DefaultRecordBatch."""
    # aiokafka would continue with negative numbers, which brokers reject as invalid.
    producer._txn_manager._sequence_numbers = _SequenceNumbers(int)


PRODUCER_EPOCHS = 2**15 - 1


def use_random_epoch(producer: AIOKafkaProducer) -> None:
    """Make a producer that has not started yet use a random epoch instead of 0.

    A restored or wiped cluster assigns producer ids that running producers still use. With equal epochs it would take
    one producer's batch for a duplicate of the other's, and confirm it without storing it. With different epochs it
    refuses the batch, and the producer is replaced. Idempotent producers may raise their own epoch (KIP-360).
    """
    manager = producer._txn_manager
    set_identity = manager.set_pid_and_epoch
    manager.set_pid_and_epoch = lambda producer_id, _: set_identity(producer_id, secrets.randbelow(PRODUCER_EPOCHS))


def is_closed(producer: AIOKafkaProducer) -> bool:
    """Return whether a producer is stopping or has stopped."""
    return bool(producer._closed)


async def force_close(producer: AIOKafkaProducer) -> None:
    """Close a producer without flushing it. Its batches may still be stored."""
    # The producer's own `stop` waits until all batches are stored. Cancelling it would leave the connections open, and
    # the batches would be written once the replicas are back.
    producer._closed = True
    try:
        await producer._sender.close()
    finally:
        await producer.client.close()
