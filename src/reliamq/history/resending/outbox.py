"""Sends the kept rows of a time range again, to each group that may still need them (O7).

It uses the evidence of reconciliation. Unlike a repair, it also sends unknown messages: on its own where a copy is
harmless, and otherwise if the operator accepts repeats. The rows stay where they are, so relays are not delayed.
"""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, field

from reliamq.history.context import HistoryContext
from reliamq.history.resending.choice import Choice, choose, tolerates_broadcast
from reliamq.history.resending.commands import ReplayCommand
from reliamq.history.resending.repair import Repair
from reliamq.history.resending.repeats import describe_repeats
from reliamq.history.resending.throttle import open_throttle
from reliamq.history.results import GroupState
from reliamq.history.tracking.decision import Sending
from reliamq.history.tracking.groups import Group
from reliamq.history.tracking.reader import DATABASE_ERRORS
from reliamq.history.tracking.sent_rows import SentRow, read_outbox_state, read_sent_rows, sendings_of
from reliamq.history.tracking.spool import Spool
from reliamq.history.tracking.tracker import NO_GROUP, Kind, Tracker, open_tracker
from reliamq.outbox.sent import ReplayRequest
from reliamq.runtime.errors import summarize_error
from reliamq.spi import ConfigurationError

__all__ = ["GroupPlan", "OutboxReplay", "open_replay"]

EXTERNAL = "the topic is external, so every consumer receives the messages again, and none can be checked"
UNLISTED = (
    "the replay covers the known groups ({}), which is enough if there are no others; name any other with --topic and "
    "--group, because the broker cannot list them: {}"
)


@dataclass(slots=True)
class GroupPlan:
    """What a replay does for one group.

    Attributes:
        topic: The name of the topic.
        group: The name of the group. If it is empty, the messages go to all groups.
        spool_list: The number of the list with the messages to send.
        confirmation: The command that sends the messages which may repeat.
        to_send: The number of messages to send.
        omitted: The number of messages that the group does not need, by state.
        doubtful: The number of messages that may repeat. They are held back, unless the request allows repeats.
        reasons: Why they may repeat.
    """

    topic: str
    group: str
    spool_list: int
    confirmation: ReplayCommand
    to_send: int = 0
    omitted: Counter[GroupState] = field(default_factory=Counter)
    doubtful: int = 0
    reasons: dict[str, None] = field(default_factory=dict)

    @property
    def subject(self) -> str:
        """The topic and the group, for messages."""
        return f"topic '{self.topic}', " + (f"group '{self.group}'" if self.group else "all groups")


class OutboxReplay:
    """One replay of one outbox: call `plan`, and then `send`. Create it with `open_replay`.

    Attributes:
        on_progress: Is called often, with a description of the progress.
        failures: Why `send` has not sent everything that was planned.
        can_broadcast: Whether it would be harmless to send every row to every group.
    """

    def __init__(
        self, context: HistoryContext, tracker: Tracker, spool: Spool, tenant: str | None, request: ReplayRequest
    ) -> None:
        self.on_progress: Callable[[str], None] = lambda _: None
        self.failures: list[str] = []
        self.can_broadcast = request.group is None
        self._context = context
        self._tracker = tracker
        self._spool = spool
        self._tenant = tenant
        self._request = request

        self._plans: dict[tuple[str, str], GroupPlan] = {}
        self._notes: dict[str, None] = {}
        self._described: set[Group] = set()
        self._planned_list = spool.new_list()
        self._sent_list = spool.new_list()

    @property
    def plans(self) -> Sequence[GroupPlan]:
        """The plan of each group, ordered by topic and group."""
        return [self._plans[key] for key in sorted(self._plans)]

    @property
    def rows(self) -> int:
        """The number of rows that are to be sent to at least one group."""
        return self._spool.count_missing(self._planned_list)

    @property
    def notes(self) -> Sequence[str]:
        """What could not be read or recorded, and why follow-up messages may repeat."""
        return [*self._tracker.notes, *self._notes]

    @property
    def is_complete(self) -> bool:
        """Whether the broker and every database could be read."""
        return not self._tracker.problems

    def describe_held(self, spell: Callable[[str], str] = str) -> Sequence[str]:
        """Return what is held back for each group, with the command that sends it, as `spell` writes it."""
        advice = "" if self.is_complete else " Replay again when every server can be read."
        return [
            f"{plan.subject}: {plan.doubtful} messages are held back, because they could take effect twice or undo a "
            f"drop ({'; '.join(plan.reasons)}).{advice} To send them anyway, run: {spell(command)}"
            for plan in self.plans
            if not self._request.allow_repeats and (command := plan.confirmation.text())
        ]

    # --- planning --------------------------------------------------------------------------------------------------

    async def plan(self) -> None:
        """Decide which groups get which rows. This changes nothing.

        Raises:
            ConfigurationError: The requested group is unknown.
            OSError: The database is unreachable. This may also be a SQLAlchemy error.
        """
        window = self._request.window
        await self._check_group()
        if not window.rows:
            return

        source = await self._tracker.sources.own(self._tenant)
        offset = (await self._tracker.readers(self._tenant))[0].offset
        now, was_replayed, _ = await read_outbox_state(source)
        end = min(math.nextafter(now, math.inf), math.inf if window.until is None else window.until.timestamp())

        checked = 0
        async for page in read_sent_rows(source, window.since.timestamp(), end, with_creation_time=was_replayed):
            rows_by_kind = defaultdict[Kind, list[SentRow]](list)
            for row in page:
                if self._request.topic in (None, row.topic):
                    rows_by_kind[Kind(row.topic, row.type, self._tenant, row.only_group, service=None)].append(row)

            for kind, rows in rows_by_kind.items():
                await self._plan_kind(kind, rows, sendings_of(rows, self._tenant, offset))
                checked += len(rows)
            self.on_progress(f"checked {checked} of {max(checked, window.rows)} rows")

    async def _check_group(self) -> None:
        """Refuse a group that no topic has, because a misspelled name must not look like nothing to do."""
        request = self._request
        if request.group is None:
            return

        topics = (
            [request.topic]
            if request.topic
            else {*self._context.topics, *(kept.topic for kept in request.window.topics)}
        )
        names = {group.name for topic in topics for group in await self._groups_of(topic)}
        if request.group not in names:
            raise ConfigurationError(
                f"there is no group '{request.group}' that a replay can address; the groups are: "
                f"{', '.join(sorted(names)) or 'none'}. After a wipe, start the group's service first. An external "
                "topic can only be replayed to all its consumers"
            )

    async def _groups_of(self, topic: str) -> Sequence[Group]:
        """Return the groups to which a message can be addressed. The operator can name one that cannot be listed."""
        if self._context.is_external(topic):
            return []

        groups = await self._tracker.groups(self._tenant, topic)
        name = self._request.group
        is_unlisted = self._request.topic == topic and all(group.name != name for group in groups)
        if name and is_unlisted and (await self._tracker.listing(topic)).incomplete_reason is not None:
            return [Group(self._context, topic, name, await self._tracker.readers(self._tenant))]
        return groups

    async def _plan_kind(self, kind: Kind, rows: Sequence[SentRow], sendings: Sequence[Sending]) -> None:
        groups = await self._groups_of(kind.topic)
        reason = await self._reason_to_broadcast(kind, groups)
        if reason is not None:
            plan = self._plan_of(kind.topic, "")
            plan.reasons[reason] = None
            self._add_doubtful(plan, rows)

        for group in groups:
            if reason is not None and self._request.allow_repeats:  # it gets the copies that go to all groups
                await self._note_repeats(group, sendings)
            elif self._request.group in (None, group.name):
                await self._plan_group(group, kind, rows, sendings)

    async def _reason_to_broadcast(self, kind: Kind, groups: Sequence[Group]) -> str | None:
        """Return why messages to these groups would not reach every consumer that was requested, or None."""
        if self._request.group is not None or any(group.name == kind.only_group for group in groups):
            return None
        if not groups:
            return EXTERNAL if self._context.is_external(kind.topic) else NO_GROUP.detail

        reason = (await self._tracker.listing(kind.topic)).incomplete_reason
        return None if reason is None else UNLISTED.format(", ".join(group.name for group in groups), reason)

    async def _plan_group(self, group: Group, kind: Kind, rows: Sequence[SentRow], sendings: Sequence[Sending]) -> None:
        plan = self._plan_of(kind.topic, group.name)
        verdicts = await self._tracker.verdicts(group, kind, sendings)
        expectation = await self._tracker.expectation_of(group, kind)
        is_complete = self.is_complete
        now = time.monotonic()

        chosen = defaultdict[Choice, list[SentRow]](list)
        for row, sending, verdict in zip(rows, sendings, verdicts, strict=True):
            choice = choose(
                verdict, sending, expectation, now, is_complete=is_complete, allow_repeats=self._request.allow_repeats
            )
            chosen[choice].append(row)
            if choice is Choice.HOLD:
                plan.reasons[verdict.detail] = None
            elif choice is Choice.OMIT:
                plan.omitted[verdict.state] += 1
                self.can_broadcast &= is_complete and tolerates_broadcast(verdict, sending, expectation, now)

        self._add(plan, chosen[Choice.SEND])
        self._add_doubtful(plan, chosen[Choice.HOLD])

        if plan.to_send:
            await self._note_repeats(group, sendings)

    async def _note_repeats(self, group: Group, sendings: Sequence[Sending]) -> None:
        if group not in self._described:
            self._described.add(group)
            self._notes |= dict.fromkeys(await describe_repeats(group, sendings[0].earliest))

    def _plan_of(self, topic: str, group: str) -> GroupPlan:
        if (topic, group) not in self._plans:
            confirmation = ReplayCommand(self._tenant, topic, group)
            self._plans[topic, group] = GroupPlan(topic, group, self._spool.new_list(), confirmation)
        return self._plans[topic, group]

    def _add(self, plan: GroupPlan, rows: Sequence[SentRow]) -> None:
        plan.to_send += len(rows)
        for number in (plan.spool_list, self._planned_list):
            self._spool.add_missing(number, [(row.position, row.message_id) for row in rows])

    def _add_doubtful(self, plan: GroupPlan, rows: Sequence[SentRow]) -> None:
        plan.doubtful += len(rows)
        for row in rows:
            plan.confirmation.include(row.sent_at, may_repeat=True)

        if self._request.allow_repeats:
            self._add(plan, rows)
        if rows:
            self.can_broadcast = False

    # --- sending ---------------------------------------------------------------------------------------------------

    async def send(self) -> int:
        """Publish what was planned, and return the number of rows. The application is opened if that is needed.

        An error ends the replay to its group, and is added to `failures`. Errors of opening are raised.
        """
        if plans := [plan for plan in self.plans if plan.to_send]:
            async with self._context.opened():
                for plan in plans:
                    await self._send_to_group(plan)
        return self._spool.count_missing(self._sent_list)

    async def _send_to_group(self, plan: GroupPlan) -> None:
        repair = Repair(self._context, await self._tracker.sources.own(self._tenant), plan.group)

        def show_progress() -> None:
            self.on_progress(f"{plan.subject}: sent {repair.republished} of {plan.to_send}")

        try:
            async with open_throttle(self._context, plan.topic, plan.group) as throttle:
                for page in self._spool.missing(plan.spool_list):
                    if repair.republished:
                        await throttle.wait(show_progress)
                    self._spool.add_missing(self._sent_list, await repair.republish(page))
                    show_progress()
        except DATABASE_ERRORS as error:  # they include the errors of publishing
            self.failures.append(
                f"{plan.subject}: the replay has stopped after {repair.republished} of {plan.to_send} messages; run it "
                f"again after fixing this: {summarize_error(error)}"
            )

        if repair.vanished:
            self.failures.append(f"{plan.subject}: {repair.vanished} rows have expired meanwhile; raise outbox.keep")
        if repair.recording_error is not None:
            self._notes[f"{plan.subject}: the replay was not recorded: {summarize_error(repair.recording_error)}"] = (
                None
            )


@asynccontextmanager
async def open_replay(
    context: HistoryContext, tenant: str | None, request: ReplayRequest
) -> AsyncIterator[OutboxReplay]:
    """Yield a new replay, which connects on first use."""
    with closing(Spool()) as spool:
        async with open_tracker(context, spool) as tracker:
            yield OutboxReplay(context, tracker, spool, tenant, request)
