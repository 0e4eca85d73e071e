"""Finds *diverged* messages: a group has discarded one as a duplicate, although its key or body differs.

See `reliamq.idempotency.reused_ids` for the records. They do not say which copy was discarded, so all sent rows with
the id are diverged. That is a kind of unknown, so that programs and alerts which know only that state notice it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from reliamq.history.results import GroupState
from reliamq.history.tracking.decision import Sending, Verdict, unknown
from reliamq.history.tracking.reader import EventRow, ServiceReader
from reliamq.idempotency.reused_ids import REMEDY, reuse_record_type
from reliamq.parts.identity import is_derived_id
from reliamq.stores.history_tables import Event, Inbox

__all__ = ["DIVERGED", "DIVERGED_REASONS", "REUSED", "REVIEWED", "SETTLE_SECONDS", "find_diverged", "is_reviewed"]

SETTLE_SECONDS = 1.0
"""A relay records a confirmation within about this time. An id that was handled even earlier may be reused."""
ROUNDING_SECONDS = 0.00001
REUSED = unknown(f"the id is reused: the group has applied the first message with it, and discarded another; {REMEDY}")
CHANGED = unknown(
    "the follow-up has diverged: its handler ran again and sent another key or body, which the group has discarded as "
    "a duplicate; compare the sender's data with the group's, and correct the difference"
)
DIVERGED = (REUSED, CHANGED)
DIVERGED_REASONS = {verdict.detail for verdict in DIVERGED}
REVIEWED = Verdict(GroupState.HANDLED, detail="a different copy was discarded, and an operator has reviewed that")


async def find_diverged(reader: ServiceReader, inbox: Inbox, ids: Collection[str]) -> Mapping[str, Verdict]:
    """Return a verdict for those of the processed `ids` that must not count as handled."""
    if not ids:
        return {}

    evidence, topic, group, message_type = inbox
    record_type = reuse_record_type(message_type)
    has_records = await reader.has_processed_any(topic, group, record_type)  # cheaper than looking up each id
    reused = await reader.processed(evidence, topic, group, record_type, list(ids)) if has_records else {}
    if reader.problem is not None:
        return dict.fromkeys(ids, unknown(reader.problem, is_temporary=True))
    return {message_id: CHANGED if is_derived_id(message_id) else REUSED for message_id in reused}


def is_reviewed(sending: Sending, events: Sequence[EventRow]) -> bool:
    """Return whether a message's events have a review of this sent row. That of another row does not count."""
    reviewed = [float(row.detail) - row.offset for row in events if row.event == Event.REVIEWED and row.detail]
    return any(sending.sent_at is None or abs(sending.sent_at - at) < ROUNDING_SECONDS for at in reviewed)
