"""Compares the sent rows of a time range with what each consumer group has done with their messages.

Memory does not grow with the range: rows are read in pages, and dead letters and missing messages are spooled.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from itertools import islice
from typing import NamedTuple

from reliamq.brokers.groups import UncheckedGroup
from reliamq.history.context import HistoryContext
from reliamq.history.reconciliation.diverged import DivergedMessages
from reliamq.history.reconciliation.losses import last_loss_in
from reliamq.history.reconciliation.unlisted import UnlistedMessages
from reliamq.history.recording.events import operator_event_retention
from reliamq.history.resending.commands import ReplayCommand
from reliamq.history.resending.repeats import describe_repeats
from reliamq.history.resending.resender import OutboxResender
from reliamq.history.results import GroupState, GroupTotals, Reconciliation
from reliamq.history.tracking.decision import MARGIN_SECONDS, RECORDED_RETRY, UNLISTED_RETRIES, Verdict
from reliamq.history.tracking.groups import NO_EVENT
from reliamq.history.tracking.reader import DATABASE_ERRORS, ServiceReader
from reliamq.history.tracking.reused_ids import DIVERGED
from reliamq.history.tracking.sent_rows import SentRow, by_kind, read_outbox_state, read_sent_rows, sendings_of
from reliamq.history.tracking.spool import ReferenceList, Spool
from reliamq.history.tracking.tracker import NO_GROUP, Tracker, open_tracker
from reliamq.outbox.sent import Moment, to_unix_time
from reliamq.runtime.errors import summarize_error
from reliamq.spi import ConfigurationError

__all__ = ["Reconciler", "open_reconciler", "reconcile"]

logger = logging.getLogger("reliamq.history")


MAX_LISTED_IDS = 1000
"""The length of `GroupTotals.missing_ids` and `GroupTotals.diverged_ids`."""
EARLY_EVENT_SECONDS = 5.0
"""A fast handler can record its event this long before the relay records the sent row."""
NOT_KEPT = (
    "sent rows are not kept, so there is nothing to reconcile; set outbox.keep, such as '1d', to keep the rows that "
    "are sent from then on"
)
LOST_RETRIES = "more retries are recorded than the broker has; use --repair after a loss"


class _Key(NamedTuple):
    tenant: str | None
    topic: str
    group: str


class _Counts:
    """The running totals of a group."""

    def __init__(self, spool: Spool, key: _Key, service: str | None, replay: ReplayCommand) -> None:
        self.service = service
        self.replay = replay
        self.missing = ReferenceList(spool)
        self.dead = ReferenceList(spool)
        self.first_unknown = ReferenceList(spool)
        self.unlisted = UnlistedMessages(spool)
        self.diverged = DivergedMessages(spool, *key)
        self.states = Counter[GroupState]()
        self.unknown_reasons: dict[str, None] = {}
        self.repaired = 0
        self.records_retries = True

    def list_unknown(self, rows: Sequence[SentRow], verdicts: Sequence[Verdict]) -> None:
        """Remember the first rows that are unknown, and not diverged."""
        references = (
            row.reference
            for row, verdict in zip(rows, verdicts, strict=True)
            if verdict.state is GroupState.UNKNOWN and verdict not in DIVERGED
        )
        self.first_unknown.extend(islice(references, MAX_LISTED_IDS - len(self.first_unknown)))

    def count_as_missing(self, references: ReferenceList, verdict: Verdict) -> None:
        """Change the state of all messages that have a verdict."""
        for page in references.pages():
            self.missing.extend(page)

        self.states[verdict.state] -= len(references)
        self.states[GroupState.MISSING] += len(references)
        self.unknown_reasons.pop(verdict.detail, None)


class Reconciler:
    """One reconciliation: call `check` for each range, optionally `repair`, and then `result`.

    For an operator, who must see the warnings first, the steps are `examine`, `prepare_repair` and `repair`.

    Create it with `open_reconciler`. A relay commits a sent row a moment after its `sent_at`. So a caller that checks
    consecutive ranges must end each one some seconds in the past.

    Attributes:
        open_since: For each tenant that was checked, the Unix time from which its range must be checked again: the
            `sent_at` of the oldest message that is pending, missing, or unknown for a temporary reason. If a database
            could not be read, it is the start of the range, or 0 if even that is unknown. A tenant without such a
            message has no entry. A single outbox has the key None.
        on_progress: Is called often, with a description of the progress.
    """

    def __init__(self, tracker: Tracker, *, skips_external: bool = False) -> None:
        self.open_since: dict[str | None, float] = {}
        self.on_progress: Callable[[str], None] = lambda _: None
        self._context = tracker.context
        self._tracker = tracker
        self._skips_external = skips_external

        self._counts: dict[_Key, _Counts] = {}
        self._topics_with_rows: set[str] = set()
        self._unchecked: dict[UncheckedGroup, None] = {}
        self._notes: dict[str, None] = {}
        self._repeat_warnings: dict[str, None] = {}
        self._has_failed = False
        self._checked_rows = 0
        self._since = math.inf
        self._until = -math.inf
        self._kept_since = -math.inf
        self._oldest_omitted = math.inf

    # --- checking --------------------------------------------------------------------------------------------------

    async def examine(self, since: Moment, until: Moment | None = None, tenant: str | None = None) -> None:
        """Like `check`, but also add the notes about the range, and about the risks of a repair."""
        await self.check(since, until, tenant)
        self.explain_range()
        await self.note_repeats()

    async def check(self, since: Moment, until: Moment | None = None, tenant: str | None = None) -> None:
        """Check the messages that were sent at or after `since`, and before `until` or now.

        Args:
            since: The start of the range.
            until: The end of the range.
            tenant: The only tenant to check. By default all are, and the error of one becomes a note.

        Raises:
            ConfigurationError: An argument is invalid, or sent rows are not kept.
            OSError: The database is unreachable. This may also be a SQLAlchemy error.
        """
        _check_range(since, until)
        if not self._context.settings.outbox.keep:
            raise ConfigurationError(NOT_KEPT)

        is_every_tenant = self._context.databases().has_tenants and tenant is None
        if not is_every_tenant:
            await self._tracker.sources.own(tenant)  # raises if there is no such outbox

        for name in await self._tracker.sources.tenants() if is_every_tenant else [tenant]:
            try:
                await self._check_outbox(name, since, until)
            except DATABASE_ERRORS as error:
                if not is_every_tenant:
                    raise
                self._has_failed = True
                self._note(f"tenant '{name}' was not checked completely: {summarize_error(error)}")
                self.open_since[name] = since.timestamp() if isinstance(since, datetime) else 0.0

    async def _check_outbox(self, tenant: str | None, since: Moment, until: Moment | None) -> None:
        readers = await self._tracker.readers(tenant)
        source = await self._tracker.sources.own(tenant)
        now, was_replayed, oldest = await read_outbox_state(source)
        start = _as_unix_time("since", since, now)
        end = now if until is None else min(now, _as_unix_time("until", until, now))
        self._kept_since = max(self._kept_since, now - self._context.settings.outbox.keep.total_seconds())
        self._since = min(self._since, start)
        self._until = max(self._until, end, start)
        if oldest is not None and oldest < start:
            self._oldest_omitted = min(self._oldest_omitted, oldest)

        async for rows in read_sent_rows(source, start, end, with_creation_time=was_replayed):
            await self._check_page(readers[0], rows)
            self._checked_rows += len(rows)
            if rows:
                reached = datetime.fromtimestamp(rows[-1].sent_at, UTC).isoformat(timespec="seconds")
                self.on_progress(f"checked {self._checked_rows} rows, up to those sent at {reached}")

        # An unreadable service may have groups that are not declared here
        if any(reader.problem is not None for reader in readers):
            self.open_since[tenant] = start

    async def _check_page(self, outbox: ServiceReader, rows: Sequence[SentRow]) -> None:
        tenant = outbox.source.tenant
        for kind, its_rows in by_kind(rows, tenant).items():
            topic = kind.topic
            if self._skips_external and self._context.is_external(topic):  # no check can ever decide its messages
                continue

            self._topics_with_rows.add(topic)
            (await self._tracker.deploys(tenant)).note_sent(topic, its_rows[-1].sent_at)
            sendings = sendings_of(its_rows, tenant, outbox.offset)

            groups = await self._tracker.groups(tenant, topic)
            if not groups and self._context.is_external(topic):
                self._note(f"topic '{topic}' is external, and other programs' consumers cannot be checked")
            elif not groups:  # a broker confirms a message only for a topic that has a group
                key = self._key_of(tenant, topic, "", None)
                self._count(key, its_rows, [NO_GROUP] * len(its_rows))
                for row in its_rows:
                    self._counts[key].replay.include(row.sent_at, may_repeat=True)

            for group in groups:
                counted, verdicts = self._without_expired(its_rows, await self._tracker.verdicts(group, kind, sendings))
                if counted:
                    key = self._key_of(tenant, topic, group.name, group.service)
                    self._count(key, counted, verdicts)
                    expectation = await self._tracker.expectation_of(group, kind)
                    self._counts[key].replay.include_unknown(counted, verdicts, expectation, outbox.offset)
                    if not all(row.history_seconds for row in group.handler_rows(kind.type)):
                        self._counts[key].records_retries = False

            self._unchecked |= dict.fromkeys(await self._tracker.unchecked(tenant, topic))

    def _without_expired(
        self, rows: Sequence[SentRow], verdicts: Sequence[Verdict]
    ) -> tuple[Sequence[SentRow], Sequence[Verdict]]:
        """Leave out expired rows without an event. Events are kept as long as rows, and either can be deleted first."""
        limit = self._kept_since + EARLY_EVENT_SECONDS
        kept = [index for index, row in enumerate(rows) if row.sent_at >= limit or verdicts[index] is not NO_EVENT]
        return [rows[index] for index in kept], [verdicts[index] for index in kept]

    def _key_of(self, tenant: str | None, topic: str, group: str, service: str | None) -> _Key:
        """Return the key of a group's totals, and create them if they are new."""
        key = _Key(tenant, topic, group)
        if key not in self._counts:
            replay = ReplayCommand(tenant, topic, "" if self._context.is_external(topic) else group)
            self._counts[key] = _Counts(self._tracker.spool, key, service, replay)
        return key

    def _count(self, key: _Key, rows: Sequence[SentRow], verdicts: Sequence[Verdict]) -> None:
        counts = self._counts[key]
        counts.states.update(verdict.state for verdict in verdicts)
        counts.diverged.add(rows, verdicts)
        if counts.states[GroupState.DEAD] > len(counts.dead):
            pairs = zip(rows, verdicts, strict=True)
            counts.dead.extend(row.reference for row, verdict in pairs if verdict.state is GroupState.DEAD)

        reasons = [verdict.detail for verdict in verdicts if verdict.state is GroupState.UNKNOWN]
        counts.unknown_reasons.update(dict.fromkeys(reasons))
        if reasons:
            counts.list_unknown(rows, verdicts)

        still_open = [(row, verdict) for row, verdict in zip(rows, verdicts, strict=True) if verdict.is_open]
        if still_open:
            oldest, _ = still_open[0]
            self.open_since[key.tenant] = min(self.open_since.get(key.tenant, math.inf), oldest.sent_at)

            counts.missing.extend(row.reference for row, verdict in still_open if verdict.state is GroupState.MISSING)
            counts.unlisted.add(rows, verdicts)

    def explain_range(self) -> None:
        """Add notes about the messages that the checked range cannot include."""
        if math.isfinite(self._oldest_omitted):
            oldest = datetime.fromtimestamp(self._oldest_omitted, UTC).isoformat(timespec="seconds")
            self._note(
                f"older kept rows, back to {oldest}, are outside the range and were not checked; a loss can affect "
                "messages of any age, so use '--since all' after one"
            )

        if self._since < self._kept_since - MARGIN_SECONDS:
            kept_since = datetime.fromtimestamp(self._kept_since, UTC).isoformat(timespec="seconds")
            self._note(f"rows sent before {kept_since} may have expired; raise outbox.keep to keep them longer")

        if idle := sorted(self._context.topics.keys() - self._topics_with_rows):
            self._note(
                f"this application's outbox has sent nothing in the range to: {', '.join(idle)}. Messages from "
                "topic.publish are never checked, and those of another service are checked by reconciling that service"
            )

    # --- repairing -------------------------------------------------------------------------------------------------

    @property
    def missing(self) -> int:
        """The number of missing messages whose ids the checks have found in all groups."""
        return sum(counts.states[GroupState.MISSING] for counts in self._counts.values())

    @property
    def repaired(self) -> int:
        """The number of messages that `repair` has republished so far."""
        return sum(counts.repaired for counts in self._counts.values())

    async def prepare_repair(self) -> Sequence[str]:
        """Decide what `repair` sends, and return the notes that warn of a repeated effect. Call it once."""
        self.presume_losses()
        await self.note_repeats()
        return list(self._repeat_warnings)

    def presume_losses(self, *, is_loss_known: bool = False) -> None:
        """Count as missing what may also be a retry that the broker cannot list. Call it once, before a repair.

        The inbox discards a needless copy, and a non-blocking retry has already left the order of its key. But the
        copy runs early, so it takes a sign of a loss: a missing message, more candidates than the broker has retries,
        or a group that would have recorded the retry.
        """
        recorded = self._sum_by_group(lambda unlisted: unlisted.recorded_retries)
        possible = self._sum_by_group(lambda unlisted: unlisted.possible_retries)
        has_loss = is_loss_known or self.missing > 0 or bool(self._exceeding_backlog(recorded + possible))
        with_lost_retries = self._exceeding_backlog(recorded)
        certain = self.missing

        for key, counts in self._counts.items():
            if has_loss or counts.records_retries:
                counts.count_as_missing(counts.unlisted.possible_retries, UNLISTED_RETRIES)
            if (key.topic, key.group) in with_lost_retries and not self._tracker.problems:
                counts.count_as_missing(counts.unlisted.recorded_retries, RECORDED_RETRY)

        if presumed := self.missing - certain:
            self._note(
                f"{presumed} messages count as missing although some may wait for a retry, which the broker cannot "
                "list; such a message runs early, and takes effect once"
            )

    def _sum_by_group(self, select: Callable[[UnlistedMessages], ReferenceList]) -> Counter[tuple[str, str]]:
        sums = Counter[tuple[str, str]]()
        for key, counts in self._counts.items():  # tenants share their groups
            sums[key.topic, key.group] += len(select(counts.unlisted))
        return sums

    def _with_lost_retries(self) -> Sequence[UncheckedGroup]:
        groups = self._exceeding_backlog(self._sum_by_group(lambda unlisted: unlisted.recorded_retries))
        return [UncheckedGroup(topic, group, LOST_RETRIES) for topic, group in sorted(groups)]

    def _exceeding_backlog(self, counts: Counter[tuple[str, str]]) -> set[tuple[str, str]]:
        bounds = {group: self._tracker.observer.max_unlisted(*group) for group in counts}
        return {group for group, bound in bounds.items() if bound is not None and counts[group] > bound}

    async def note_repeats(self) -> Sequence[str]:
        """Add a note for each reason why a repair may repeat an effect, and return the new notes."""
        known = len(self._notes)

        for key, counts in self._counts.items():
            if counts.states[GroupState.MISSING]:
                outbox, *_ = await self._tracker.readers(key.tenant)
                groups = {group.name: group for group in await self._tracker.groups(key.tenant, key.topic)}
                for warning in await describe_repeats(groups[key.group], self.open_since[key.tenant] - outbox.offset):
                    self._note(warning)
                    self._repeat_warnings[warning] = None

        return list(self._notes)[known:]

    async def repair(self) -> None:
        """Republish each missing message to the group that misses it. The application is opened if that is needed.

        An error ends the repair of its group, and becomes a note. Errors while the application opens are raised.
        """
        if not self.missing:
            return

        for warning in await self.note_repeats():
            logger.warning("%s", warning)

        async with self._context.opened():
            for key, counts in self._counts.items():
                if counts.states[GroupState.MISSING]:
                    await self._repair_group(key, counts)

    async def _repair_group(self, key: _Key, counts: _Counts) -> None:
        resender = OutboxResender(self._context, await self._tracker.sources.own(key.tenant), key.topic, key.group)
        subject = f"topic '{key.topic}', group '{key.group}'"

        def show_progress() -> None:
            counts.repaired = resender.sent
            self.on_progress(f"{subject}: sent {resender.sent} of {counts.states[GroupState.MISSING]}")

        try:
            await resender.run(counts.missing, show_progress, is_throttled=False)
        except DATABASE_ERRORS as error:  # they include the errors of publishing
            self._note(f"{subject}: the repair has stopped; run it again after fixing this: {summarize_error(error)}")
        finally:
            counts.repaired = resender.sent

        if resender.vanished:
            self._note(f"{subject}: the sent rows of {resender.vanished} messages have expired or are being replayed")
        if resender.recording_error is not None:
            self._note(f"{subject}: the repair was not recorded: {summarize_error(resender.recording_error)}")

    async def explain_repair(self) -> bool:
        """Return whether a repair has left messages that a loss may have affected, and add a note if so."""
        result = self.result()
        unsent = result.missing - result.repaired
        undecided = result.unknown - result.diverged
        if not unsent and not undecided:
            return False
        if not result.missing and not await self._has_unknown_before_loss():
            return False  # a healthy system has unknown messages too

        self._note(
            f"the repair is incomplete: {unsent} missing messages were not republished, and neither were {undecided} "
            "unknown ones, which may be lost"
        )
        return True

    async def _has_unknown_before_loss(self) -> bool:
        oldest: dict[str | None, float] = {}
        for key, counts in self._counts.items():
            if counts.replay.first_sent_at < oldest.get(key.tenant, math.inf):
                oldest[key.tenant] = counts.replay.first_sent_at

        for tenant, sent_at in oldest.items():
            if sent_at < await last_loss_in(self._tracker, tenant):
                return True
        return False

    async def mark_reviewed(self, checksum: str) -> int:
        """Mark a group's diverged messages as reviewed. Return their number, or 0 if no list has this checksum."""
        for key, counts in self._counts.items():
            if counts.diverged and counts.diverged.checksum() == checksum:
                outbox = await self._tracker.sources.own(key.tenant)
                await counts.diverged.mark_reviewed(outbox, operator_event_retention(self._context.settings))
                return len(counts.diverged)
        return 0

    # --- results ---------------------------------------------------------------------------------------------------

    def result(self) -> Reconciliation:
        """Return the totals of all checks and repairs so far."""
        keys = sorted(self._counts, key=lambda key: (key.tenant or "", key.topic, key.group))
        notes = [*self._tracker.gaps, *self._notes, *self._describe_losses_without_ids(keys)]

        now = datetime.now(UTC).timestamp()  # for an application without any tenant
        since, until = (self._since, self._until) if math.isfinite(self._since) else (now, now)
        return Reconciliation(
            datetime.fromtimestamp(since, UTC),
            datetime.fromtimestamp(until, UTC),
            [self._totals(key) for key in keys],
            notes,
            is_complete=not (self._has_failed or self._tracker.problems),
            unchecked=(*self._unchecked, *self._with_lost_retries()),
        )

    def missing_ids(self, totals: GroupTotals) -> Iterator[str]:
        """Yield the ids of all messages that a group in the result misses, as the outbox has them, in its order."""
        return self._counts_of(totals).missing.ids()

    def dead_ids(self, totals: GroupTotals) -> Iterator[str]:
        """Like `missing_ids`, for the dead letters."""
        return self._counts_of(totals).dead.ids()

    def diverged_ids(self, totals: GroupTotals) -> Iterator[str]:
        """Like `missing_ids`, for the diverged messages."""
        return self._counts_of(totals).diverged.references.ids()

    def unknown_ids(self, totals: GroupTotals) -> Iterator[str]:
        """Like `missing_ids`, for the first `MAX_LISTED_IDS` messages that the checks found unknown, not diverged."""
        return self._counts_of(totals).first_unknown.ids()

    def repairable(self, totals: GroupTotals) -> int:
        """Return how many of a group's missing messages have known ids, so that `repair` sends them."""
        return len(self._counts_of(totals).missing)

    def review_checksum(self, totals: GroupTotals) -> str:
        """Return the argument of `mark_reviewed` for a group's diverged messages."""
        return self._counts_of(totals).diverged.checksum()

    def _counts_of(self, totals: GroupTotals) -> _Counts:
        return self._counts[_Key(totals.tenant, totals.topic, totals.group)]

    def _totals(self, key: _Key) -> GroupTotals:
        counts = self._counts[key]
        states = counts.states
        lost = self._lost_without_ids(key)
        can_replay = states[GroupState.UNKNOWN] > len(counts.diverged) and not self._tracker.problems
        return GroupTotals(
            key.topic,
            key.group,
            counts.service,
            key.tenant,
            sent=states.total(),
            handled=states[GroupState.HANDLED],
            skipped=states[GroupState.SKIPPED],
            dead=states[GroupState.DEAD],
            dropped=states[GroupState.DROPPED],
            pending=states[GroupState.PENDING] + states[GroupState.RETRYING],
            missing=states[GroupState.MISSING] + lost,
            unknown=states[GroupState.UNKNOWN] - lost,
            repaired=counts.repaired,
            missing_ids=tuple(islice(counts.missing.ids(), MAX_LISTED_IDS)),
            unknown_reasons=tuple(counts.unknown_reasons),
            replay_command=counts.replay.text() if can_replay else None,
            diverged=len(counts.diverged),
            diverged_ids=tuple(islice(counts.diverged.references.ids(), MAX_LISTED_IDS)),
            review_command=counts.diverged.review_command(),
            reviewed=counts.diverged.reviewed,
        )

    @property
    def unlisted(self) -> int:
        """How many of the unknown messages may just be in a backlog that the broker cannot list, which is normal."""
        return sum(counts.unlisted.count - self._lost_without_ids(key) for key, counts in self._counts.items())

    def unlisted_in(self, totals: GroupTotals) -> int:
        """Like `unlisted`, for one group in the result."""
        key = _Key(totals.tenant, totals.topic, totals.group)
        return self._counts[key].unlisted.count - self._lost_without_ids(key)

    def _lost_without_ids(self, key: _Key) -> int:
        return self._counts[key].unlisted.lost(self._tracker.observer.max_unlisted(key.topic, key.group))

    def _describe_losses_without_ids(self, keys: Sequence[_Key]) -> Iterator[str]:
        for key in keys:
            if lost := self._lost_without_ids(key):
                yield (
                    f"topic '{key.topic}', group '{key.group}': at least {lost} messages are missing, because more are "
                    "unhandled than the backlog holds; they can be listed and repaired when the group has caught up"
                )

    def _note(self, text: str) -> None:
        self._notes[text] = None


def _check_range(since: Moment, until: Moment | None) -> None:
    now = datetime.now(UTC).timestamp()
    start = _as_unix_time("since", since, now)
    if until is not None and _as_unix_time("until", until, now) < start:
        raise ConfigurationError("the range is empty, because 'until' is earlier than 'since'")


def _as_unix_time(argument: str, moment: Moment, now: float) -> float:
    return max(0.0, to_unix_time(argument, moment, now))


@asynccontextmanager
async def open_reconciler(context: HistoryContext) -> AsyncIterator[Reconciler]:
    """Yield a new reconciliation, which connects on first use."""
    async with open_tracker(context, is_bulk=True) as tracker:
        yield Reconciler(tracker)


async def reconcile(
    context: HistoryContext, *, since: Moment, until: Moment | None, tenant: str | None, repair: bool
) -> Reconciliation:
    """See `reliamq.Reliamq.reconcile`."""
    async with open_reconciler(context) as reconciler:
        await reconciler.check(since, until, tenant)
        reconciler.explain_range()
        if repair:
            reconciler.presume_losses()
            await reconciler.repair()
            await reconciler.explain_repair()
        return reconciler.result()
