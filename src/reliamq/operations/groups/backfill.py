"""Gives one consumer group past messages. They keep their ids, and no other group receives them."""

from __future__ import annotations

import sqlite3
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, field, replace

from reliamq.app import Internals
from reliamq.history.resending.backfill import choose_for_backfill
from reliamq.history.resending.choice import Choice
from reliamq.history.resending.throttle import open_throttle
from reliamq.history.tracking.decision import Sending
from reliamq.history.tracking.groups import Group
from reliamq.history.tracking.spool import Spool
from reliamq.history.tracking.tracker import Kind, Tracker, open_tracker
from reliamq.operations.groups.inventory import Inventory
from reliamq.operations.groups.past_messages import PastMessages, read_log, read_outboxes
from reliamq.operations.groups.spool import MessageList, open_spool
from reliamq.runtime.ordered_sender import ordering_key, send_in_order
from reliamq.spi import Backend, ConfigurationError, Message
from reliamq.spi.arguments import check_name

__all__ = ["Backfill", "BackfillRequest", "TopicPlan", "open_backfill"]

UNKNOWN_TENANT = "they belong to a tenant that the application does not have"


@dataclass(frozen=True, slots=True)
class BackfillRequest:
    """The arguments of `reliamq groups backfill`, with Unix times."""

    group: str
    topic: str | None
    since: float
    until: float
    from_outbox: bool
    allow_repeats: bool


@dataclass(slots=True)
class TopicPlan:
    """What a backfill does on one topic.

    Attributes:
        past: The messages in the range.
        to_send: Those that the group gets.
        omitted: The number of messages that it does not need, by state.
        doubtful: The number of messages that it may have settled. They are sent only if the request allows repeats.
        reasons: Why it may have.
    """

    past: PastMessages
    to_send: MessageList
    omitted: Counter[str] = field(default_factory=Counter)
    doubtful: int = 0
    reasons: dict[str, None] = field(default_factory=dict)


class Backfill:
    """One backfill: call `plan`, and then `send`. Create it with `open_backfill`.

    Attributes:
        plans: The plan of each topic.
        sent: How many messages the broker has confirmed.
    """

    def __init__(
        self,
        inventory: Inventory,
        request: BackfillRequest,
        tracker: Tracker,
        spool: sqlite3.Connection,
        on_progress: Callable[[str], None],
    ) -> None:
        self.plans: list[TopicPlan] = []
        self.sent = 0
        self._inventory = inventory
        self._context = Internals(inventory.app).history.snapshot()
        self._request = request
        self._tracker = tracker
        self._spool = spool
        self._on_progress = on_progress

    @property
    def problems(self) -> Sequence[str]:
        """The servers that could not be read."""
        return self._tracker.problems

    async def plan(self) -> None:
        """Read the messages, and decide which the group gets. This changes nothing but a temporary group.

        Raises:
            ConfigurationError: The group does not exist, or a topic has no source of past messages.
        """
        request = self._request
        found = [(topic, backend, self._has_log(topic, backend)) for topic, backend in await self._find_topics()]

        for topic, backend, has_log in found:
            past = PastMessages(topic, request.group, request.since, request.until, MessageList(self._spool))
            if has_log:
                await read_log(self._inventory, backend, past, self._on_progress)
            else:
                keep = self._context.settings.outbox.keep.total_seconds()
                await read_outboxes(self._tracker.sources, past, keep, self._on_progress)

            plan = TopicPlan(past, MessageList(self._spool))
            await self._choose(plan)
            self.plans.append(plan)

    async def _find_topics(self) -> Sequence[tuple[str, Backend]]:
        inventory = self._inventory
        group = self._request.group
        check_name("the group", group)

        topics = [self._request.topic] if self._request.topic else sorted(inventory.app.topics)
        found = [
            (topic, inventory.own_backend(topic, "backfill a group"))
            for topic in topics
            if await inventory.read_status(inventory.brokers.backend_for(topic), topic, group) is not None
        ]

        if not found:
            where = f"topic '{self._request.topic}'" if self._request.topic else "the application's topics"
            raise ConfigurationError(
                f"there is no group '{group}' on {where}; create a new one with 'reliamq declare' first"
            )
        return found

    def _has_log(self, topic: str, backend: Backend) -> bool:
        """Return whether to read the broker's log. Raises ConfigurationError if there is no other source either."""
        if backend.capabilities.keeps_finished and not self._request.from_outbox:
            return True
        if self._context.settings.outbox.keep and self._context.databases().has_outbox:
            return False

        lacks_log = "" if self._request.from_outbox else f"the broker of topic '{topic}' retains no past messages, and "
        raise ConfigurationError(
            f"{lacks_log}this application keeps no sent rows; run this command in the service that publishes the topic "
            "through its outbox, with the setting outbox.keep"
        )

    async def _choose(self, plan: TopicPlan) -> None:
        past = plan.past
        databases = self._context.databases()
        tenants = {None, *await self._tracker.sources.tenants()}
        checked = 0

        for page in past.messages.pages():
            indexes_by_kind = defaultdict[Kind, list[int]](list)
            for index, (message, _) in enumerate(page):
                tenant = next(iter(databases.owners_of(message)), None)
                indexes_by_kind[Kind(past.topic, message.type, tenant, None, None)].append(index)

            chosen: list[int] = []
            for kind, indexes in indexes_by_kind.items():
                if kind.tenant in tenants:
                    choices = await self._choose_kind(plan, kind, [page[index] for index in indexes])
                else:
                    choices = [Choice.HOLD] * len(indexes)
                    plan.reasons[UNKNOWN_TENANT] = None

                plan.doubtful += choices.count(Choice.HOLD)
                wanted = (Choice.SEND, Choice.HOLD) if self._request.allow_repeats else (Choice.SEND,)
                chosen += [index for index, choice in zip(indexes, choices, strict=True) if choice in wanted]

            plan.to_send.extend(page[index] for index in sorted(chosen))
            checked += len(page)
            self._on_progress(f"topic '{past.topic}': checked {checked} of {len(past.messages)} messages")

    async def _choose_kind(self, plan: TopicPlan, kind: Kind, entries: Sequence[tuple[Message, float]]) -> list[Choice]:
        tracker = self._tracker
        name = self._request.group
        known = [group for group in await tracker.groups(kind.tenant, kind.topic) if group.name == name]
        group = known[0] if known else Group(self._context, kind.topic, name, await tracker.readers(kind.tenant))

        offset = time.time() - time.monotonic()
        sendings = [Sending(message.id, at - offset) for message, at in entries]
        verdicts = await tracker.verdicts(group, kind, sendings)
        expectation = await tracker.expectation_of(group, kind)
        is_complete = not tracker.problems
        now = time.monotonic()

        choices = []
        for sending, verdict in zip(sendings, verdicts, strict=True):
            choice, reason = choose_for_backfill(
                verdict, sending, group, kind.type, expectation, now, is_complete=is_complete
            )
            choices.append(choice)
            if choice is Choice.OMIT:
                plan.omitted[verdict.state] += 1
            elif choice is Choice.HOLD:
                plan.reasons[reason] = None
        return choices

    async def send(self) -> None:
        """Open the application, and publish what was planned, as fast as the group's workers consume it.

        Raises:
            PublishError: The broker did not confirm a message. No later one with its key was sent.
        """
        if plans := [plan for plan in self.plans if plan.to_send]:
            async with self._context.opened():
                for plan in plans:
                    await self._send_topic(plan, sum(len(plan.to_send) for plan in plans))

    async def _send_topic(self, plan: TopicPlan, total: int) -> None:
        group = self._request.group

        async def publish(message: Message) -> None:
            await self._context.publish(replace(message, only_group=group))
            self.sent += 1

        def show_progress() -> None:
            self._on_progress(f"sent {self.sent} of {total} messages")

        async with open_throttle(self._context, plan.past.topic, group) as throttle:
            for page in plan.to_send.pages():
                if self.sent:
                    await throttle.wait(show_progress)
                await send_in_order(publish, [message for message, _ in page], key=ordering_key)
                show_progress()


@asynccontextmanager
async def open_backfill(
    inventory: Inventory, request: BackfillRequest, on_progress: Callable[[str], None]
) -> AsyncIterator[Backfill]:
    """Yield a new backfill, which connects on first use."""
    with closing(open_spool()) as spool, closing(Spool()) as observations:
        async with open_tracker(Internals(inventory.app).history.snapshot(), observations) as tracker:
            yield Backfill(inventory, request, tracker, spool, on_progress)
