"""Finds out whether a log has lost records that a consumer read, and from which offset on it is different."""

from __future__ import annotations

from dataclasses import dataclass

from aiokafka.errors import LeaderNotAvailableError, OffsetOutOfRangeError

from reliamq_kafka.wire.admin import Admin, Log
from reliamq_kafka.wire.anchors import Anchor, first_anchor
from reliamq_kafka.wire.progress import anchor_of

__all__ = ["Divergence", "anchor_before", "find_divergence", "has_lost", "safe_offset"]


@dataclass(frozen=True, slots=True)
class Divergence:
    """Where a log begins to differ from the log that a consumer read.

    Attributes:
        offset: All records below this offset are unchanged.
        since: The Unix time at which the last unchanged record was appended, if that is known.
    """

    offset: int
    since: float | None


async def anchor_before(admin: Admin, log: Log, offset: int) -> Anchor | None:
    """Return the anchor for a consumer position, or None if the log has no record below `offset`.

    Raises:
        KafkaError: The leader did not answer.
    """
    if not log.first < offset <= log.end:
        return None

    return await _anchor_at(admin, log, offset - 1)


async def has_lost(admin: Admin, log: Log, anchor: Anchor) -> bool:
    """Return whether the anchor's batch was truncated. Removal by retention or compaction does not count.

    Raises:
        KafkaError: The leader did not answer.
        BrokerUnavailable: The topic's settings could not be read.
    """
    if anchor.offset < log.first:
        return False
    if anchor.offset >= log.end:
        return True

    found = await _anchor_at(admin, log, anchor.offset)
    if found is None:
        return False
    if (found.offset, found.checksum) == (anchor.offset, anchor.checksum):
        return False

    settings = await admin.topic_settings(log.topic)
    if "compact" not in settings.get("cleanup.policy", ""):
        return True

    return await _was_replaced_in_compacted_log(admin, log, anchor, found)


async def _was_replaced_in_compacted_log(admin: Admin, log: Log, anchor: Anchor, found: Anchor) -> bool:
    # Compaction removes a batch, or rewrites it with the same offsets and leader epoch and no later timestamp.
    if found.offset == anchor.offset:
        return found.leader_epoch != anchor.leader_epoch or found.timestamp > anchor.timestamp

    data = await admin.read_batches(log, anchor.offset, 1)
    first_offset = int.from_bytes(data[:8], "big")
    return first_offset <= anchor.offset


async def find_divergence(admin: Admin, log: Log, anchor: Anchor | None) -> Divergence | None:
    """Return where a log diverges from the one in which `anchor` was taken, or None if it does not.

    The offset may be lower than necessary, which causes duplicates but skips nothing.

    Raises:
        KafkaError: The leader did not answer.
        BrokerUnavailable: The topic's settings could not be read.
    """
    if anchor is None or not await has_lost(admin, log, anchor):
        return None

    if anchor.offset < log.end and not _may_be_newer(await _anchor_at(admin, log, anchor.offset), anchor):
        return Divergence(log.first, None)  # old and new batches cannot be told apart

    low = log.first
    high = min(anchor.offset, log.end)
    since = None
    while low < high:
        middle = (low + high) // 2
        found = await _anchor_at(admin, log, middle)
        if found is None or found.offset >= anchor.offset or _may_be_newer(found, anchor):
            high = middle
        else:
            low = found.offset + 1
            since = found.timestamp / 1000 if found.has_broker_time else None

    return Divergence(low, since)


async def safe_offset(admin: Admin, log: Log, commit: tuple[int, str]) -> int:
    """Return a committed offset, lowered to the point of divergence if the log was truncated since the commit.

    Raises:
        KafkaError: The leader did not answer.
        BrokerUnavailable: The topic's settings could not be read.
    """
    offset, _ = commit
    divergence = await find_divergence(admin, log, anchor_of(*commit))
    return offset if divergence is None else min(offset, divergence.offset)


def _may_be_newer(found: Anchor | None, anchor: Anchor) -> bool:
    # A truncation starts a new leader epoch. A restored or recreated log repeats epochs, but has later timestamps.
    return found is None or found.leader_epoch > anchor.leader_epoch or found.timestamp >= anchor.timestamp


async def _anchor_at(admin: Admin, log: Log, offset: int) -> Anchor | None:
    try:
        data = await admin.read_batches(log, offset, 1)
    except OffsetOutOfRangeError:
        (current,) = await admin.logs_on(log.leader, log.topic, [log.partition])
        if offset < current.first:  # the batch was trimmed after `log` was read
            return None
        raise

    if not data:
        raise LeaderNotAvailableError(f"the leader does not serve offset {offset} of {log.topic} yet")

    return first_anchor(data)
