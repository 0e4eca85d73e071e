"""Builds a record batch for a Produce request that is sent without a producer."""

from __future__ import annotations

from collections.abc import Sequence

from aiokafka.record.default_records import DefaultRecordBatchBuilder

from reliamq_kafka.wire.records import Headers

__all__ = ["RecordFields", "build_batch"]

RecordFields = tuple[bytes, bytes | None, Headers]
"""The key, the value and the headers of a record."""
NO_PRODUCER = -1
NO_TIMESTAMP = -1
UNLIMITED_BYTES = 2**31 - 1


def build_batch(records: Sequence[RecordFields]) -> bytes:
    """Return an uncompressed batch. It has no timestamps, so that a wrong clock cannot get it rejected."""
    builder = DefaultRecordBatchBuilder(
        magic=2,
        compression_type=0,
        is_transactional=False,
        producer_id=NO_PRODUCER,
        producer_epoch=NO_PRODUCER,
        base_sequence=NO_PRODUCER,
        batch_size=UNLIMITED_BYTES,
    )
    for offset, (key, value, headers) in enumerate(records):
        builder.append(offset, NO_TIMESTAMP, key, value, headers)
    return bytes(builder.build())
