"""Decides which expired sent rows are *held*, because a repair may still need them (O7)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from reliamq.brokers.backlog import UnknownBacklog
from reliamq.brokers.groups import Unavailable
from reliamq.history.results import GroupState
from reliamq.history.tracking.decision import EXPIRED, MAYBE_PENDING, Sending, Verdict, unknown
from reliamq.history.tracking.groups import Group
from reliamq.history.tracking.reused_ids import DIVERGED
from reliamq.history.tracking.sent_rows import SentRow, by_kind, sendings_of
from reliamq.history.tracking.tracker import Kind, Tracker
from reliamq.parts.data_loss import REPAIR_COMMAND

__all__ = ["Hold", "HoldFinder", "Need"]

PENDING = "are still pending; start the group's workers, or delete the group if it is retired"
UNLISTED = "may be in a backlog that the broker cannot list; let the group catch up, or delete it if it is retired"
UNREVIEWED = "have diverged; `reliamq reconcile --since all` lists them for a review"
MISSING = f"are missing; run '{REPAIR_COMMAND}'"


class Need(Enum):
    """How a group depends on a sent row."""

    CERTAIN = auto()
    """The message is pending, missing or diverged."""
    POSSIBLE = auto()
    """The message could not be checked."""
    AFTER_RESTORE = auto()
    """The message was handled less than `outbox.keep` ago, so a restore can still undo its effect."""


class Hold(NamedTuple):
    """A reason to hold rows. `subject` names the topic or group, and `reason` continues "their messages"."""

    need: Need
    subject: str = ""
    reason: str = ""


RECENTLY_HANDLED = Hold(Need.AFTER_RESTORE)


class HoldFinder:
    """Checks expired rows as reconciliation does. `warn` is told about rows that expire although they may be needed."""

    def __init__(self, tracker: Tracker, warn: Callable[[str], None]) -> None:
        self._tracker = tracker
        self._warn = warn

    async def find(
        self, rows: Sequence[SentRow], tenant: str | None, cutoff: float
    ) -> Mapping[Hold, Sequence[SentRow]]:
        """Return the rows to hold for each reason. `cutoff` is the Unix time at which `outbox.keep` begins."""
        readers = await self._tracker.readers(tenant)
        unreadable = next((reader.problem for reader in readers if reader.problem is not None), None)
        held = defaultdict[Hold, list[SentRow]](list)

        for kind, its_rows in by_kind(rows, tenant).items():
            if self._tracker.context.is_external(kind.topic):  # no check can ever decide its messages
                continue

            # A server that cannot be read may know further groups
            listing = await self._tracker.listing(kind.topic)
            if outage := listing.incomplete_reason if isinstance(listing, Unavailable) else unreadable:
                held[Hold(Need.POSSIBLE, f"topic '{kind.topic}'", f"cannot be checked: {outage}")] += its_rows

            sendings = sendings_of(its_rows, tenant, readers[0].offset)
            for group in await self._tracker.groups(tenant, kind.topic):
                for row, verdict in zip(its_rows, await self._verdicts(group, kind, sendings), strict=True):
                    if verdict.is_open:
                        held[_hold_for(group, verdict)].append(row)
                    elif verdict in DIVERGED:  # the row has the only copy of the discarded body
                        held[Hold(Need.CERTAIN, _subject(group), UNREVIEWED)].append(row)
                    elif verdict.state is GroupState.HANDLED and (verdict.at or 0.0) > cutoff:
                        held[RECENTLY_HANDLED].append(row)
        return held

    async def _verdicts(self, group: Group, kind: Kind, sendings: Sequence[Sending]) -> Sequence[Verdict]:
        """Return the verdicts. An unknown message is open until the broker shows that it no longer has it."""
        verdicts = await self._tracker.verdicts(group, kind, sendings)
        if not any(map(_is_undecided, verdicts)):
            return verdicts

        backlog = (await self._tracker.observer.observe(group.topic, group.name, kind.type, (), 0)).backlog
        if isinstance(backlog, UnknownBacklog) and backlog.is_permanent:
            self._warn(f"group '{group.name}': sent rows expire even if their messages are pending: {backlog.reason}")
        elif isinstance(backlog, UnknownBacklog) or backlog.unlisted:
            doubt = unknown(backlog.reason, is_temporary=True) if isinstance(backlog, UnknownBacklog) else MAYBE_PENDING
            return [doubt if _is_undecided(verdict) else verdict for verdict in verdicts]
        elif EXPIRED in verdicts:
            self._warn(f"{_subject(group)}: sent rows expire although their messages may be lost: {EXPIRED.detail}")
        return verdicts


def _is_undecided(verdict: Verdict) -> bool:
    return verdict.state is GroupState.UNKNOWN and not verdict.is_open


def _subject(group: Group) -> str:
    return f"topic '{group.topic}', group '{group.name}'"


def _hold_for(group: Group, verdict: Verdict) -> Hold:
    if verdict.state is GroupState.UNKNOWN:
        return Hold(
            Need.POSSIBLE, _subject(group), UNLISTED if verdict.is_unlisted else f"cannot be checked: {verdict.detail}"
        )
    return Hold(Need.CERTAIN, _subject(group), MISSING if verdict.state is GroupState.MISSING else PENDING)
