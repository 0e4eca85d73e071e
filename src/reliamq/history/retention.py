"""Deletes the sent rows that are older than `outbox.keep`, except those that a repair may still need (O7).

A row is *held* while its message is pending or missing in any group, or while an outage leaves that open. The check is
that of reconciliation, but it stores no state and does not need `reconcile.every`.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager, closing
from dataclasses import dataclass, field

from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.brokers.groups import Unavailable
from reliamq.history.backlog import Unsupported
from reliamq.history.context import HistoryContext
from reliamq.history.decision import EXPIRED, Sending, Verdict
from reliamq.history.groups import Group
from reliamq.history.observation import BACKGROUND_SCAN_SECONDS
from reliamq.history.outcomes import PAGE, Kind, Tracker, open_tracker
from reliamq.history.results import GroupState
from reliamq.history.sent_rows import SentRow, by_kind, read_sent_rows, sendings_of
from reliamq.history.spool import Spool
from reliamq.outbox.sent import SentRows
from reliamq.outbox.table import outbox_tables
from reliamq.parts.data_loss import REPAIR_COMMAND
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.runtime.polling import poll
from reliamq.runtime.tasks import background_tasks
from reliamq.spi import NotPermitted

__all__ = ["expiring_sent_rows"]

logger = logging.getLogger("reliamq.outbox")

MIN_INTERVAL_SECONDS = 1.0
MAX_INTERVAL_SECONDS = 60.0
PASSES_PER_KEEP = 6
PAUSE_FACTOR = 20
"""Each pass checks the held rows again. The pause after it is at least this many times as long as that took."""
WARNING_INTERVAL_SECONDS = 600.0

PENDING = "are still pending; start the group's workers, or delete the group if it is retired"
MAYBE_PENDING = "may be in a backlog that the broker cannot list; let the group catch up, or delete it if it is retired"
MISSING = f"are missing; run '{REPAIR_COMMAND}'"


def expiring_sent_rows(context: HistoryContext) -> AbstractAsyncContextManager[None]:
    """Delete the expired sent rows of every outbox during the block. Errors are logged."""
    expiry = _Expiry(context)
    return background_tasks(poll(expiry.run_pass, expiry.interval, expiry.log_error), name="reliamq sent rows")


@dataclass(slots=True)
class _Tally:
    """What one pass has done in all outboxes. `reasons` counts the held rows by subject and reason."""

    checked: int = 0
    held: int = 0
    reasons: Counter[tuple[str, str]] = field(default_factory=Counter)


class _Expiry:
    def __init__(self, context: HistoryContext) -> None:
        self._context = context
        self._keep = context.settings.outbox.keep
        self._throttle = LogThrottle(WARNING_INTERVAL_SECONDS)
        self.interval = min(
            max(self._keep.total_seconds() / PASSES_PER_KEEP, MIN_INTERVAL_SECONDS), MAX_INTERVAL_SECONDS
        )

    async def run_pass(self) -> float:
        """Check every expired row once, and return the seconds until the next pass."""
        started_at = time.monotonic()
        tally = _Tally()

        with closing(Spool()) as spool:
            async with open_tracker(self._context, spool) as tracker:
                tracker.observer.scan_limit = BACKGROUND_SCAN_SECONDS
                for tenant in await tracker.sources.tenants():
                    try:
                        await self._expire(tracker, tenant, tally)
                    except Exception as error:  # one tenant's failure must not affect the others
                        self.log_error(error, tenant)

        for (subject, reason), count in tally.reasons.items():
            text = (
                f"{subject}: {count} sent rows are held beyond outbox.keep, and take disk space, because their messages"
            )
            self._warn(f"{text} {reason}", key=(subject, reason))

        repeated_seconds = (time.monotonic() - started_at) * tally.held / max(tally.checked, PAGE)
        return max(self.interval, PAUSE_FACTOR * max(repeated_seconds, tracker.observer.scanned_seconds))

    def log_error(self, error: Exception, tenant: str | None = None) -> None:
        """Log why a pass has failed."""
        prefix = "" if tenant is None else f"tenant '{tenant}': "
        self._warn(f"{prefix}cannot delete expired sent rows; will retry: {summarize_error(error)}")

    def _warn(self, text: str, *, key: tuple[str, str] | None = None) -> None:
        if self._throttle.admit(key or text):
            logger.warning("%s", text)

    def _sent_rows(self, engine: AsyncEngine) -> SentRows:
        if engine.dialect.name != "sqlite":  # at a stricter level, deletions would make relays fail or wait
            engine = engine.execution_options(isolation_level="READ COMMITTED")
        return SentRows(engine, outbox_tables(self._context.settings.tables), self._keep)

    async def _expire(self, tracker: Tracker, tenant: str | None, tally: _Tally) -> None:
        source = await tracker.sources.own(tenant)
        table = self._sent_rows(source.engine)
        if (cutoff := await table.expired_before()) is None:
            return

        async for rows in read_sent_rows(source, 0.0, cutoff, with_creation_time=False):
            try:
                held = await self._find_held(tracker, tenant, rows, tally)
            except NotPermitted as error:  # the user of a relay needs no access to the inbox
                self._warn(f"sent rows expire even if their messages are pending: {summarize_error(error)}")
                held = set()

            await table.delete_expired([row.position for row in rows if row.position not in held])
            tally.checked += len(rows)
            tally.held += len(held)

    async def _find_held(
        self, tracker: Tracker, tenant: str | None, rows: Sequence[SentRow], tally: _Tally
    ) -> set[int]:
        """Return the positions of the rows that must stay."""
        readers = await tracker.readers(tenant)
        unreadable = next((reader.problem for reader in readers if reader.problem is not None), None)
        held: set[int] = set()

        for kind, its_rows in by_kind(rows, tenant).items():
            # A server that cannot be read may know further groups
            listing = await tracker.listing(kind.topic)
            outage = listing.incomplete_reason if isinstance(listing, Unavailable) else unreadable
            if outage is not None:
                held.update(row.position for row in its_rows)
                tally.reasons[f"topic '{kind.topic}'", _unchecked(outage)] += len(its_rows)
                continue

            sendings = sendings_of(its_rows, tenant, readers[0].offset)
            for group in await tracker.groups(tenant, kind.topic):
                for index, reason in (await self._reasons_to_hold(tracker, group, kind, sendings)).items():
                    held.add(its_rows[index].position)
                    tally.reasons[_subject(group), reason] += 1
        return held

    async def _reasons_to_hold(
        self, tracker: Tracker, group: Group, kind: Kind, sendings: Sequence[Sending]
    ) -> Mapping[int, str]:
        """Return why a group still needs messages, by their indexes."""
        verdicts = await tracker.verdicts(group, kind, sendings)
        reasons = {index: _describe(verdict) for index, verdict in enumerate(verdicts) if verdict.is_open}
        undecided = [
            index
            for index, verdict in enumerate(verdicts)
            if verdict.state is GroupState.UNKNOWN and not verdict.is_open
        ]
        if not undecided or self._context.is_external(kind.topic):
            return reasons

        # Without records, a message is finished once the broker shows that it no longer has it
        backlog = (await tracker.observer.observe(group.topic, group.name, kind.type, (), 0)).backlog
        if isinstance(backlog, Unsupported):
            self._warn(f"group '{group.name}': sent rows expire even if their messages are pending: {backlog}")
        elif isinstance(backlog, str):
            reasons |= dict.fromkeys(undecided, _unchecked(backlog))
        elif backlog.unlisted:
            reasons |= dict.fromkeys(undecided, MAYBE_PENDING)
        elif EXPIRED in verdicts:
            self._warn(f"{_subject(group)}: sent rows expire although their messages may be lost: {EXPIRED.detail}")
        return reasons


def _subject(group: Group) -> str:
    return f"topic '{group.topic}', group '{group.name}'"


def _unchecked(reason: str) -> str:
    return f"cannot be checked: {reason}"


def _describe(verdict: Verdict) -> str:
    if verdict.state is GroupState.UNKNOWN:
        return MAYBE_PENDING if verdict.is_unlisted else _unchecked(verdict.detail)
    return MISSING if verdict.state is GroupState.MISSING else PENDING
