"""Finds the messages whose processed id was left by a different message. See `reliamq.idempotency.reused_ids`."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from reliamq.history.tracking.decision import Verdict, unknown
from reliamq.history.tracking.reader import ServiceReader
from reliamq.idempotency.reused_ids import REMEDY, reuse_record_type
from reliamq.parts.identity import is_derived_id
from reliamq.stores.history_tables import Evidence

__all__ = ["REUSED", "SETTLE_SECONDS", "ReusedIds"]

SETTLE_SECONDS = 1.0
"""A relay records a confirmation within about this time. An id that was handled even earlier may be reused."""
REUSED = unknown(f"the id is reused: the group has applied the first message with it, and discarded another; {REMEDY}")
CHANGED = (
    "topic '{}', group '{}': a repeated step has sent messages again with another key or body, such as {}; they count "
    "as handled, and their first versions stand"
)


class ReusedIds:
    """Reads the reuse records for one lookup or reconciliation."""

    def __init__(self) -> None:
        self._notes: dict[tuple[str, str], str] = {}

    @property
    def notes(self) -> Collection[str]:
        """A note for each group that has received a derived id with changed content."""
        return self._notes.values()

    async def verdicts(
        self,
        reader: ServiceReader,
        evidence: Evidence,
        topic: str,
        group: str,
        message_type: str,
        ids: Collection[str],
    ) -> Mapping[str, Verdict]:
        """Return a verdict for those of the processed `ids` that must not count as handled."""
        if not ids:
            return {}

        record_type = reuse_record_type(message_type)
        has_records = await reader.has_processed_any(topic, group, record_type)  # cheaper than looking up each id
        reused = await reader.processed(evidence, topic, group, record_type, list(ids)) if has_records else {}
        if reader.problem is not None:
            return dict.fromkeys(ids, unknown(reader.problem, is_temporary=True))

        if changed := next(filter(is_derived_id, reused), None):
            self._notes.setdefault((topic, group), CHANGED.format(topic, group, changed))
        return {message_id: REUSED for message_id in reused if not is_derived_id(message_id)}
