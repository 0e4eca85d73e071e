"""Gives one consumer group past messages. They keep their ids, and no other group receives them."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass

from reliamq.app import Internals
from reliamq.history.resending.planner import Plan, collect_facts
from reliamq.history.resending.policies import Choice, Decision, choose_for_backfill
from reliamq.history.resending.resender import Resender
from reliamq.history.tracking.decision import Sending
from reliamq.history.tracking.groups import Group
from reliamq.history.tracking.spool import MessageList, ReferenceList, SpooledMessage
from reliamq.history.tracking.tracker import Kind, Tracker, divide_by_kind, open_tracker
from reliamq.operations.groups.inventory import Inventory
from reliamq.operations.groups.past_messages import PastMessages, read_log, read_outboxes
from reliamq.spi import Backend, ConfigurationError
from reliamq.spi.arguments import check_name

__all__ = ["Backfill", "BackfillRequest", "open_backfill"]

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


class Backfill:
    """One backfill: call `plan`, and then `send`. Create it with `open_backfill`.

    Attributes:
        plans: The plan of each topic.
        past: The messages in the range, by topic.
    """

    def __init__(
        self, inventory: Inventory, request: BackfillRequest, tracker: Tracker, on_progress: Callable[[str], None]
    ) -> None:
        self.plans: list[Plan] = []
        self.past: dict[str, PastMessages] = {}
        self._inventory = inventory
        self._context = tracker.context
        self._request = request
        self._tracker = tracker
        self._on_progress = on_progress
        self._resenders: list[Resender] = []

    @property
    def sent(self) -> int:
        """How many messages the broker has confirmed."""
        return sum(resender.sent for resender in self._resenders)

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
            past = PastMessages(topic, request.group, request.since, request.until, MessageList(self._tracker.spool))
            if has_log:
                await read_log(self._inventory, backend, past, self._on_progress)
            else:
                keep = self._context.settings.outbox.keep.total_seconds()
                await read_outboxes(self._tracker.sources, past, keep, self._on_progress)

            self.past[topic] = past
            self.plans.append(await self._plan_topic(topic, past.messages))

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

    async def _plan_topic(self, topic: str, messages: MessageList) -> Plan:
        plan = Plan(topic, self._request.group, self._request.allow_repeats, ReferenceList(self._tracker.spool))
        databases = self._context.databases()
        tenants = {None, *await self._tracker.sources.tenants()}
        checked = 0

        for page in messages.pages():
            for kind, indexes in divide_by_kind(databases, [entry.message for entry in page]).items():
                entries = [page[index] for index in indexes]
                if kind.tenant in tenants:
                    decisions = await self._choose(kind, entries)
                else:
                    decisions = [(Choice.HOLD, UNKNOWN_TENANT)] * len(entries)
                plan.add([(entry.position, entry.message.id) for entry in entries], decisions)

            checked += len(page)
            self._on_progress(f"topic '{topic}': checked {checked} of {len(messages)} messages")
        return plan

    async def _choose(self, kind: Kind, entries: Sequence[SpooledMessage]) -> Sequence[Decision]:
        tracker = self._tracker
        name = self._request.group
        known = [group for group in await tracker.groups(kind.tenant, kind.topic) if group.name == name]
        group = known[0] if known else Group(self._context, kind.topic, name, await tracker.readers(kind.tenant))

        offset = time.time() - time.monotonic()
        sendings = [Sending(entry.message.id, entry.at - offset) for entry in entries]
        collected = await collect_facts(tracker, group, kind, sendings)
        return [choose_for_backfill(facts, group, kind.type) for facts in collected]

    async def send(self) -> None:
        """Open the application, and publish what was planned, as fast as the group's workers consume it.

        Raises:
            PublishError: The broker did not confirm a message. No later one with its key was sent.
        """
        total = sum(len(plan.to_send) for plan in self.plans)
        if not total:
            return

        def show_progress() -> None:
            self._on_progress(f"sent {self.sent} of {total} messages")

        async with self._context.opened():
            for plan in self.plans:
                resender = Resender(self._context, self.past[plan.topic].messages.load, plan.topic, plan.group)
                self._resenders.append(resender)
                await resender.run(plan.to_send, show_progress, is_throttled=True)


@asynccontextmanager
async def open_backfill(
    inventory: Inventory, request: BackfillRequest, on_progress: Callable[[str], None]
) -> AsyncIterator[Backfill]:
    """Yield a new backfill, which connects on first use."""
    async with open_tracker(Internals(inventory.app).history.snapshot(), is_bulk=True) as tracker:
        yield Backfill(inventory, request, tracker, on_progress)
