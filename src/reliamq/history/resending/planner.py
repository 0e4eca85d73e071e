"""Collects the facts for a policy, and the policy's decisions about the messages of one topic for one group."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from reliamq.history.resending.policies import Choice, Decision, Facts
from reliamq.history.tracking.decision import Sending
from reliamq.history.tracking.groups import Group
from reliamq.history.tracking.spool import Reference, ReferenceList
from reliamq.history.tracking.tracker import Kind, Tracker

__all__ = ["Plan", "collect_facts"]


async def collect_facts(tracker: Tracker, group: Group, kind: Kind, sendings: Sequence[Sending]) -> Sequence[Facts]:
    """Return what is known about each of a page of messages in one group."""
    verdicts = await tracker.verdicts(group, kind, sendings)
    expectation = await tracker.expectation_of(group, kind)
    is_complete = not tracker.problems
    now = time.monotonic()
    return [
        Facts(verdict, sending, expectation, now, is_complete)
        for verdict, sending in zip(verdicts, sendings, strict=True)
    ]


@dataclass(slots=True)
class Plan:
    """What a replay or a backfill does for one group on one topic.

    Attributes:
        topic: The name of the topic.
        group: The name of the group. If it is empty, the messages go to all groups.
        allow_repeats: Whether the doubtful messages are sent, instead of being held back.
        to_send: The messages to send.
        omitted: The number of messages that the group does not need, by state.
        doubtful: The number of messages that may repeat.
        reasons: Why they may repeat.
    """

    topic: str
    group: str
    allow_repeats: bool
    to_send: ReferenceList
    omitted: Counter[str] = field(default_factory=Counter)
    doubtful: int = 0
    reasons: dict[str, None] = field(default_factory=dict)

    @property
    def subject(self) -> str:
        """The topic and the group, for messages."""
        return f"topic '{self.topic}', " + (f"group '{self.group}'" if self.group else "all groups")

    def add(self, references: Sequence[Reference], decisions: Sequence[Decision]) -> Sequence[Reference]:
        """Apply the decision about each message, and return those that are to be sent."""
        chosen = []
        for reference, (choice, reason) in zip(references, decisions, strict=True):
            if choice is Choice.OMIT:
                self.omitted[reason] += 1
                continue

            if choice is Choice.HOLD:
                self.doubtful += 1
                self.reasons[reason] = None
            if choice is Choice.SEND or self.allow_repeats:
                chosen.append(reference)

        self.to_send.extend(chosen)
        return chosen

    def describe(self) -> str:
        """Return the totals, such as "3 to send, 1 held back, 2 handled"."""
        terms = [f"{len(self.to_send)} to send"]
        if self.doubtful:
            terms.append(f"of which {self.doubtful} may repeat" if self.allow_repeats else f"{self.doubtful} held back")
        terms += [f"{count} {state}" for state, count in sorted(self.omitted.items())]
        return ", ".join(terms)
