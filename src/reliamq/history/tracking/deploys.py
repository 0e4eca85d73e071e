"""What continuous reconciliation has observed of each topic's consumers, stored next to the sent rows.

A service's own records cannot tell a deploy from a restore: after either, a handler looks newer than some messages. The
publisher can, because it has seen whether the handler existed before. Times are those of the outbox's database.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence

from reliamq.group_catalog.queries import receives_since
from reliamq.history.results import GroupState
from reliamq.history.storage.sources import Source
from reliamq.history.tracking.decision import MARGIN_SECONDS, Sending, Verdict, skipped, unknown
from reliamq.history.tracking.groups import HANDLER_REMOVED, NO_HANDLER, WITHOUT_RECORD, Group
from reliamq.stores.progress_table.reconciliation import ObservedGroup, ObservedTopic, ReconciliationRows

__all__ = ["Deploys", "load_deploys"]

ROUNDING_SECONDS = 0.001
"""Exceeds the error of converting a time to a local one and back."""
BEFORE_DEPLOY = skipped("the message is older than the deploy that added the group or its handler")
FORGOTTEN_HANDLER = unknown(
    "the group's database has lost the record of its handler for this message type, as in a restore; start a worker"
)
NOT_RECEIVED = (GroupState.SKIPPED, GroupState.MISSING, GroupState.UNKNOWN)


class Deploys:
    """The observations of one outbox. Every check uses them, and only continuous reconciliation stores them.

    Args:
        topics: The stored observations.
        offset: See `ServiceReader.offset`.

    Attributes:
        topics: The observations by topic.
    """

    def __init__(self, topics: Mapping[str, ObservedTopic], offset: float) -> None:
        self._offset = offset
        self._is_continuous = False
        self.topics = defaultdict(ObservedTopic, topics)

    def note_sent(self, topic: str, sent_at: float) -> None:
        """Record that the outbox has sent a message to a topic."""
        record = self.topics[topic]
        record.sent_at = max(sent_at, record.sent_at or 0.0)

    def observe(self, topic: str, groups: Sequence[Group], *, is_complete: bool, now: float, every: float) -> bool:
        """Record the current groups of a topic, and return whether a new group or handler concerns checked messages.

        Args:
            topic: The name of the topic.
            groups: All its known groups.
            is_complete: Whether the broker has listed every group.
            now: The current time.
            every: The seconds between two rounds. A longer gap may hide both a deploy and a restore.
        """
        record = self.topics[topic]
        has_news = False
        self._is_continuous = True

        for group in groups:
            absent_at: dict[str | None, float | None] = {}  # of whatever is new
            if group.name not in record.groups:
                absent_at[None] = record.listed_at

            known = record.groups.setdefault(group.name, ObservedGroup())
            types = group.current_types
            absent_at |= dict.fromkeys(types - known.seen_at.keys(), known.seen_at.get(None))
            if types:
                known.seen_at |= dict.fromkeys([None, *types], now)

            known.added_at |= {key: at + every + MARGIN_SECONDS for key, at in absent_at.items() if at is not None}
            for key, at in known.added_at.items():  # it never grows, as the time in restored records does
                known.added_at[key] = min(at, group.first_seen_at(key) + self._offset)
            has_news |= bool(absent_at)

        if is_complete:
            record.listed_at = now
        return has_news and record.sent_at is not None

    def explain(
        self, group: Group, message_type: str, sendings: Sequence[Sending], verdicts: Sequence[Verdict]
    ) -> Sequence[Verdict]:
        """Correct the verdicts by the observations. An unknown message is skipped if a deploy accounts for it."""
        known = self.topics[group.topic].groups.get(group.name)
        if known is None:
            return verdicts
        if message_type in known.seen_at and not group.has_handler(message_type):
            return [FORGOTTEN_HANDLER if verdict is NO_HANDLER else verdict for verdict in verdicts]
        if not (known.added_at or HANDLER_REMOVED in verdicts):
            return verdicts

        times = {
            index: sending.sent_at + self._offset
            for index, sending in enumerate(sendings)
            if sending.sent_at is not None
        }
        start = receives_since(known, message_type, group.backfill_seconds)
        end = known.seen_at.get(message_type, math.inf) - MARGIN_SECONDS

        # A new handler also gets the backlog, and must account for it from then on
        received = [at for index, at in times.items() if at < start and verdicts[index].state not in NOT_RECEIVED]
        if received:
            start = min(received) - ROUNDING_SECONDS
            known.received_since[message_type] = start

        explained = list(verdicts)
        for index, sent_at in times.items():
            if sent_at < start and verdicts[index] in WITHOUT_RECORD:
                explained[index] = BEFORE_DEPLOY
            elif sent_at > end and verdicts[index] is HANDLER_REMOVED and self._is_continuous:
                # A removal must not raise an alert. It may be a rollback, though, so a requested check keeps the doubt
                explained[index] = NO_HANDLER
        return explained


async def load_deploys(source: Source, offset: float) -> Deploys:
    """Read the observations of an outbox. Without the table or a permission, there are none. Raises other errors."""
    return Deploys(await ReconciliationRows(source.engine, source.tables).read_observations(), offset)
