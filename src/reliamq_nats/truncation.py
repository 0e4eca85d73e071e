"""Detects that a stream has lost its end, after which JetStream uses the same sequence numbers again (S5).

A record at a reused sequence number is newer than every record that was read before the loss. So a stream was
truncated if it ends before the position that was read, or if a record up to that position is too new.
"""

from collections.abc import Sequence
from datetime import UTC, datetime

from reliamq.logkit.history import Truncation
from reliamq_nats.connection import NO_MESSAGE, Connection
from reliamq_nats.polling import parse_nanoseconds


async def find_truncation(
    nats: Connection, stream: str, subjects: Sequence[str], sequence: int, stored_until: int
) -> Truncation | None:
    """Return where a stream was truncated, or None if its records up to a sequence number have survived.

    Args:
        nats: The connection.
        stream: The name of the stream.
        subjects: The subjects that were read.
        sequence: The highest sequence number that was read.
        stored_until: No record that was read was stored later, in Unix nanoseconds; 0 if that is unknown.
    """
    if sequence <= 0:
        return None

    # The end is read first, so that every number up to it is already taken when the search runs
    end = (await nats.stream_info(stream))["state"]["last_seq"]
    if not stored_until:
        return Truncation(end, None) if end < sequence else None

    ends = [await _last_until(nats, stream, subject, stored_until, end) for subject in subjects]
    surviving = min(end, *ends)
    if surviving >= sequence:
        return None

    # Other subjects may have reused numbers before `surviving`, and their records do not date the loss
    last_old = await _last_until(nats, stream, ">", stored_until, end)
    record = await nats.call(f"STREAM.MSG.GET.{stream}", NO_MESSAGE, seq=last_old) if last_old else None
    return Truncation(surviving, datetime.fromisoformat(record["message"]["time"]).timestamp() if record else None)


async def _last_until(nats: Connection, stream: str, subject: str, time_ns: int, end: int) -> int:
    """Return the sequence number before a subject's first record after a time, or `end` if there is none."""
    seconds, nanoseconds = divmod(time_ns + 1, 10**9)
    start_time = f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}.{nanoseconds:09}Z"

    newer = await nats.call(f"STREAM.MSG.GET.{stream}", NO_MESSAGE, next_by_subj=subject, start_time=start_time)
    # A server before 2.11 ignores start_time, and its first record must not be mistaken for a new one
    if not newer or parse_nanoseconds(newer["message"]["time"]) <= time_ns:
        return end
    return int(newer["message"]["seq"]) - 1
