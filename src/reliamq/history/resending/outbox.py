"""Sends the kept rows of a time range again, to each group that may still need them (O7).

It uses the evidence of reconciliation. Unlike a repair, it also sends unknown messages: on its own where a copy is
harmless, and otherwise if the operator accepts repeats. The rows stay where they are, so relays are not delayed.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

from reliamq.history.context import HistoryContext
from reliamq.history.resending.commands import ReplayCommand
from reliamq.history.resending.planner import Plan, collect_facts
from reliamq.history.resending.policies import Choice, Decision, choose_for_replay, tolerates_broadcast
from reliamq.history.resending.repeats import describe_repeats
from reliamq.history.resending.resender import OutboxResender
from reliamq.history.tracking.decision import Sending
from reliamq.history.tracking.groups import Group
from reliamq.history.tracking.reader import DATABASE_ERRORS
from reliamq.history.tracking.sent_rows import SentRow, by_kind, read_outbox_state, read_sent_rows, sendings_of
from reliamq.history.tracking.spool import ReferenceList
from reliamq.history.tracking.tracker import NO_GROUP, Kind, Tracker, open_tracker
from reliamq.outbox.sent import ReplayRequest
from reliamq.runtime.errors import summarize_error
from reliamq.spi import ConfigurationError

__all__ = ["OutboxReplay", "open_replay"]

EXTERNAL = "the topic is external, so every consumer receives the messages again, and none can be checked"
UNLISTED = (
    "the replay covers the known groups ({}), which is enough if there are no others; name any other with --topic and "
    "--group, because the broker cannot list them: {}"
)


class OutboxReplay:
    """One replay of one outbox: call `plan`, and then `send`. Create it with `open_replay`.

    Attributes:
        on_progress: Is called often, with a description of the progress.
        failures: Why `send` has not sent everything that was planned.
        can_broadcast: Whether it would be harmless to send every row to every group.
    """

    def __init__(self, tracker: Tracker, tenant: str | None, request: ReplayRequest) -> None:
        self.on_progress: Callable[[str], None] = lambda _: None
        self.failures: list[str] = []
        self.can_broadcast = request.group is None
        self._context = tracker.context
        self._tracker = tracker
        self._tenant = tenant
        self._request = request

        self._plans: dict[tuple[str, str], Plan] = {}
        self._confirmations: dict[tuple[str, str], ReplayCommand] = {}  # they send the messages that may repeat
        self._notes: dict[str, None] = {}
        self._described: set[Group] = set()
        self._planned_rows = ReferenceList(tracker.spool)
        self._sent_rows = ReferenceList(tracker.spool)

    @property
    def plans(self) -> Sequence[Plan]:
        """The plan of each group, ordered by topic and group."""
        return [self._plans[key] for key in sorted(self._plans)]

    @property
    def rows(self) -> int:
        """The number of rows that are to be sent to at least one group."""
        return len(self._planned_rows)

    @property
    def notes(self) -> Sequence[str]:
        """What could not be read or recorded, and why follow-up messages may repeat."""
        return [*self._tracker.gaps, *self._notes]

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
            if not self._request.allow_repeats and (command := self._confirmations[plan.topic, plan.group].text())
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
            requested = [row for row in page if self._request.topic in (None, row.topic)]
            for kind, rows in by_kind(requested, self._tenant).items():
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
            self._add(self._plan_of(kind.topic, ""), rows, [(Choice.HOLD, reason)] * len(rows))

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
        decisions = []
        for facts in await collect_facts(self._tracker, group, kind, sendings):
            choice, reason = choose_for_replay(facts, allow_repeats=plan.allow_repeats)
            decisions.append((choice, reason))
            if choice is Choice.OMIT:
                self.can_broadcast &= tolerates_broadcast(facts)

        self._add(plan, rows, decisions)
        if plan.to_send:
            await self._note_repeats(group, sendings)

    async def _note_repeats(self, group: Group, sendings: Sequence[Sending]) -> None:
        if group not in self._described:
            self._described.add(group)
            self._notes |= dict.fromkeys(await describe_repeats(group, sendings[0].earliest))

    def _plan_of(self, topic: str, group: str) -> Plan:
        if (topic, group) not in self._plans:
            to_send = ReferenceList(self._tracker.spool)
            self._plans[topic, group] = Plan(topic, group, self._request.allow_repeats, to_send)
            self._confirmations[topic, group] = ReplayCommand(self._tenant, topic, group)
        return self._plans[topic, group]

    def _add(self, plan: Plan, rows: Sequence[SentRow], decisions: Sequence[Decision]) -> None:
        self._planned_rows.extend(plan.add([row.reference for row in rows], decisions))

        for row, (choice, _) in zip(rows, decisions, strict=True):
            if choice is Choice.HOLD:
                self._confirmations[plan.topic, plan.group].include(row.sent_at, may_repeat=True)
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
        return len(self._sent_rows)

    async def _send_to_group(self, plan: Plan) -> None:
        source = await self._tracker.sources.own(self._tenant)
        resender = OutboxResender(self._context, source, plan.topic, plan.group, self._sent_rows)

        def show_progress() -> None:
            self.on_progress(f"{plan.subject}: sent {resender.sent} of {len(plan.to_send)}")

        try:
            await resender.run(plan.to_send, show_progress, is_throttled=True)
        except DATABASE_ERRORS as error:  # they include the errors of publishing
            self.failures.append(
                f"{plan.subject}: the replay has stopped after {resender.sent} of {len(plan.to_send)} messages; run it "
                f"again after fixing this: {summarize_error(error)}"
            )

        if resender.vanished:
            self.failures.append(f"{plan.subject}: {resender.vanished} rows have expired meanwhile; raise outbox.keep")
        if resender.recording_error is not None:
            note = f"{plan.subject}: the replay was not recorded: {summarize_error(resender.recording_error)}"
            self._notes[note] = None


@asynccontextmanager
async def open_replay(
    context: HistoryContext, tenant: str | None, request: ReplayRequest
) -> AsyncIterator[OutboxReplay]:
    """Yield a new replay, which connects on first use."""
    async with open_tracker(context, is_bulk=True) as tracker:
        yield OutboxReplay(tracker, tenant, request)
