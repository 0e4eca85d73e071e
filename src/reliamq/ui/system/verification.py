"""Says what a publisher's continuous reconciliation has found for some consumer groups."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from reliamq.monitoring.assessment import STATES, assess_verification
from reliamq.monitoring.summary import GroupCounts, GroupKey, VerificationSummary
from reliamq.ui.system.inventory import KnownService
from reliamq.ui.system.results import Verdict

__all__ = ["NOT_CHECKED", "SendingService"]

NOT_CHECKED = Verdict("unknown", "not checked")


class SendingService:
    """A service as the sender of messages.

    Attributes:
        status: The result of its continuous reconciliation, if that can be read.
        topics: The topics that it has sent. Without a current result, also those that it may have sent.
    """

    def __init__(self, service: KnownService) -> None:
        self.service = service
        self.status = None if service.summary is None else service.summary.verification
        is_current = self.status is not None and not self.status.is_stale
        self.topics = service.sent_topics if is_current else service.sent_topics | service.presumed_topics
        self._affected = {counts.key: counts for counts in self.status.affected} if self.status else {}
        self._unchecked = set(self.status.unchecked if self.status else ())
        self._is_conclusive = self.status is not None and _is_conclusive(self.status)

    def verdict(self) -> Verdict:
        """Return the state of everything that it has sent."""
        if self.status is None:
            return NOT_CHECKED
        if (problem := next(assess_verification(self.status, {}), None)) is None:
            return Verdict("ok", "verified" if self.status.topics else "nothing sent")

        text = "out of date" if self.status.is_stale else "partly checked"
        return self._worst_count([self.status], {}) or Verdict(problem.level, text)

    def verdict_for(self, groups: Collection[GroupKey]) -> Verdict:
        """Return the state of what it has sent to these groups."""
        if self.status is None:
            return NOT_CHECKED

        affected = [self._affected[key] for key in groups if key in self._affected]
        only = {"topic": affected[0].topic, "group": affected[0].group} if len(affected) == 1 else {}
        if affected and (found := self._worst_count(affected, only)):
            return found

        is_left_out = any(key in self._unchecked or (key[0], "") in self._affected for key in groups)
        is_checked = self._is_conclusive and not is_left_out and self.can_find(groups)
        return Verdict("ok", "none missing") if is_checked else NOT_CHECKED

    def can_find(self, groups: Collection[GroupKey]) -> bool:
        """Return whether it knows all of these groups. Its result says nothing about any other group."""
        return all(not key[1] or key in self.service.findable_groups or key in self._affected for key in groups)

    def _worst_count(
        self, entries: Sequence[GroupCounts | VerificationSummary], params: Mapping[str, str]
    ) -> Verdict | None:
        for state, level in STATES.items():
            if count := sum(getattr(entry, state) for entry in entries):
                return Verdict(level, f"{count:,} {state}", self.service.link("reconciliation", state=state, **params))
        return None


def _is_conclusive(status: VerificationSummary) -> bool:
    """Return whether a group that the result does not name has no missing or unknown message."""
    is_attributed = all(
        getattr(status, state) <= sum(getattr(counts, state) for counts in status.affected) for state in STATES
    )
    return is_attributed and status.is_complete and not status.is_stale
