"""Writes the `reliamq outbox replay` command for a set of sent rows."""

from __future__ import annotations

import math
import shlex
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from reliamq.history.results import GroupState, GroupTotals
from reliamq.history.tracking.decision import Expectation, Verdict
from reliamq.history.tracking.reused_ids import DIVERGED
from reliamq.history.tracking.sent_rows import SentRow, sendings_of
from reliamq.parts.data_loss import REPAIR_COMMAND

__all__ = ["ReplayCommand", "advice_for_unknown", "needs_confirmation", "range_options"]

ALLOW_REPEATS = "--allow-repeats"


@dataclass(slots=True)
class ReplayCommand:
    """A replay to one group, or to a whole topic if `group` is empty. Its range grows with each `include`."""

    tenant: str | None
    topic: str
    group: str
    first_sent_at: float = math.inf
    last_sent_at: float = -math.inf
    allows_repeats: bool = False
    has_repeatable: bool = False

    def include(self, sent_at: float, *, may_repeat: bool) -> None:
        """Cover a row that was sent at this Unix time."""
        self.first_sent_at = min(self.first_sent_at, sent_at)
        self.last_sent_at = max(self.last_sent_at, sent_at)
        self.allows_repeats |= may_repeat

    def include_unknown(
        self, rows: Sequence[SentRow], verdicts: Sequence[Verdict], expectation: Expectation, offset: float
    ) -> None:
        """Cover the rows whose verdict is unknown. `offset` is that of their database's clock."""
        unknown = [
            row
            for row, verdict in zip(rows, verdicts, strict=True)
            if verdict.state is GroupState.UNKNOWN and verdict not in DIVERGED  # the inbox would discard that again
        ]

        now = time.monotonic()
        for row, sending in zip(unknown, sendings_of(unknown, self.tenant, offset), strict=True):
            self.include(row.sent_at, may_repeat=not expectation.tolerates_copy(sending, now))
            self.has_repeatable |= expectation.is_repeatable

    def text(self) -> str | None:
        """Return the command line, or None if it covers no row."""
        if self.first_sent_at > self.last_sent_at:
            return None

        # A repeatable handler must end with the latest message of each key. But repeats are accepted for a fixed range
        end = None if self.has_repeatable and not self.allows_repeats else self.last_sent_at
        words = ["reliamq", "outbox", "replay", *range_options(self.first_sent_at, end)]
        words += ["--topic", self.topic]
        if self.group:
            words += ["--group", self.group]
        if self.tenant is not None:
            words += ["--tenant", self.tenant]
        if self.allows_repeats:
            words.append(ALLOW_REPEATS)
        return shlex.join(words)


def needs_confirmation(totals: GroupTotals) -> bool:
    """Return whether a replay of a group's unknown messages could repeat what it has settled."""
    return totals.replay_command is not None and totals.replay_command.endswith(ALLOW_REPEATS)


def advice_for_unknown(totals: GroupTotals, spell: Callable[[str], str] = str) -> str:
    """Return what to do about a group's unknown messages. It ends with a command, as `spell` writes it."""
    if totals.replay_command is None:
        return f"when every server can be read, run: {spell(REPAIR_COMMAND)}"

    condition = ", and you accept that some may take effect twice" if needs_confirmation(totals) else ""
    return f"if the unknown messages were lost{condition}, run: {spell(totals.replay_command)}"


def range_options(first_sent_at: float, last_sent_at: float | None) -> Sequence[str]:
    """Return `--since` and `--until`, rounded outward to milliseconds, so that they cover hardly any other rows."""
    since = ["--since", _timestamp(first_sent_at - 0.001)]
    return since if last_sent_at is None else [*since, "--until", _timestamp(last_sent_at + 0.002)]


def _timestamp(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
