"""Gives the new group of a rename the backlog of the old one, on one topic.

Republishing the backlog would put it behind newer messages of the same keys, because publishers keep running. So the
new group gets its own copy from the broker, and acknowledges those messages that the old group has settled. Only what
is out of order anyway is republished: replays, repairs and non-blocking retries.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from typing import Any, ClassVar, Literal

from reliamq.app import Internals
from reliamq.brokers.publishing import open_publisher
from reliamq.deployment.migration.barrier import LEASE_WAIT, Barrier
from reliamq.deployment.registry.sessions import open_session
from reliamq.group_catalog.journal import RenameProgress, Step, read_progress, write_progress
from reliamq.group_catalog.retirements import Retirements, read_entries, retirements_in
from reliamq.handlers import Handler
from reliamq.history.tracking.spool import IdSet, Spool
from reliamq.history.tracking.tracker import open_tracker
from reliamq.operations.groups import pauses
from reliamq.operations.groups.inventory import Inventory, delete_group, read_dead_letters, renew_checkpoint
from reliamq.operations.groups.pending import CatchUp, Pending, scan_pending
from reliamq.operations.groups.records import GroupRecords, LeaseCopier
from reliamq.operations.groups.settled import find_recorded
from reliamq.operations.groups.transfer import Skipper, drain
from reliamq.parts.identity import identity_of, qualified_id
from reliamq.parts.replays import with_replay_header, without_replay_header
from reliamq.runtime.ordered_sender import ordering_key, send_in_order
from reliamq.spi import (
    Backend,
    ConfigurationError,
    DeletesGroups,
    Delivery,
    GroupSpec,
    GroupStatus,
    KeepsMetadata,
    ListsPending,
    Message,
    NotSupported,
    ScansPending,
)
from reliamq.topics import DEFAULT_DEADLINE
from reliamq.topics.delay import DUE_HEADER, delay_left

__all__ = ["Handover", "RenameContext", "Unfinished", "create_handover"]

CATCH_UP_SECONDS = 35.0
"""How long the old backlog may stay as it is before the command ends. That outlasts a short retry."""
QUIET_SECONDS = 3.0
"""Without a listing, the search for settled messages ends when none has been delivered for this long."""
MAX_ROUNDS = 10


class Unfinished(Exception):
    """A rename has to wait for the operator or for a group. Nothing is lost, and another run continues it."""


@dataclass(frozen=True, slots=True)
class RenameContext:
    """What the topics of a rename share.

    Attributes:
        inventory: The application and its brokers.
        old: The old name of the group.
        new: Its new name.
        records: The databases.
        leases: Copies the leases that are outside the databases, or None if there are none.
        dead_letters_retries: Whether delayed retries that the broker cannot list may become dead letters.
        on_progress: Is called often, with a description of the progress.
    """

    inventory: Inventory
    old: str
    new: str
    records: GroupRecords
    leases: LeaseCopier | None
    dead_letters_retries: bool
    on_progress: Callable[[str], None]


class Handover(ABC):
    """The broker's part of a rename on one topic. Create it with `create_handover`.

    Attributes:
        topic: The name of the topic.
        backend: Its broker.
        handlers: The group's handlers for the topic, under either name.
        progress: The journal entry.
        old_status: The old group as `refresh` has found it, or None if it does not exist.
        new_status: The same for the new group.
        retirements: The retired groups of the topic.
        is_rollback: Whether the new name is a retired one. If such a group exists, an old release has declared it.
        is_exact: Whether settled messages are recognized without a record in a database.
    """

    is_exact: ClassVar[bool]
    _start: ClassVar[Literal["earliest", "latest"]]

    def __init__(self, context: RenameContext, topic: str, backend: Backend, metadata: KeepsMetadata) -> None:
        self.topic = topic
        self.backend = backend
        self.handlers: Sequence[Handler] = [
            handler
            for handler in context.inventory.app.handlers
            if handler.topic.name == topic and handler.group in (context.old, context.new)
        ]
        self.progress = RenameProgress(topic, context.old, context.new)
        self.old_status: GroupStatus | None = None
        self.new_status: GroupStatus | None = None
        self.retirements: Retirements = {}
        self.is_rollback = False

        self._context = context
        self._metadata = metadata
        self._reader = context.inventory.app.topics[topic].reader
        self._handled_types = {*(handler.message_type for handler in self.handlers), *self._reader.upcasts}

    async def refresh(self) -> None:
        """Read the journal and the status of both groups.

        Raises:
            ConfigurationError: One of the groups is part of another rename.
        """
        context = self._context
        statuses = await context.inventory.read_statuses(self.backend, self.topic, [context.old, context.new])
        by_group = {status.group: status for status in statuses}
        self.old_status = by_group.get(context.old)
        self.new_status = by_group.get(context.new)

        self.progress = RenameProgress(self.topic, context.old, context.new)
        for stored in (await read_progress(self._metadata)).values():
            if stored.topic != self.topic or {stored.old, stored.new}.isdisjoint({context.old, context.new}):
                continue
            if (stored.old, stored.new) != (context.old, context.new):
                raise ConfigurationError(
                    f"the rename of group '{stored.old}' to '{stored.new}' is unfinished; run it again, or cancel it "
                    f"with 'reliamq groups remove {stored.new}'"
                )
            self.progress = stored if self.new_status else replace(self.progress, revision=stored.revision)

        self.retirements = retirements_in(await read_entries([self.backend]), self.topic)
        paused_by = await pauses.paused_by(context.inventory.app.settings, context.new)
        was_renamed = paused_by == pauses.BY_RENAME and not self.progress.revision
        self.is_rollback = was_renamed or context.new in self.retirements

    @property
    def republishes_backlog(self) -> bool:
        """Whether the new group gets every pending message from `forward`."""
        return self.progress.declared_at == inf

    async def advance(self, step: int, **changes: Any) -> None:
        """Record that a step is complete."""
        self.progress = await write_progress(self._metadata, replace(self.progress, step=step, **changes))

    async def declare(self) -> None:
        """Create the new group, or check that an existing one can take over."""
        inventory = self._context.inventory
        if self.is_rollback:  # it may have started anywhere, and has no message that the old group has not had
            await delete_group(self.backend, self.topic, self._context.new)

        if await inventory.read_status(self.backend, self.topic, self._context.new) is None:
            async with self.backend.storage() as storage:
                await storage.declare([inventory.spec_of(self.topic, GroupSpec(self._context.new, self._start))])
        else:
            await self._adopt()

        if self.is_rollback:
            await renew_checkpoint(self.backend, self.topic, self._context.new)
        await self.advance(Step.DECLARED, declared_at=time.time())

    async def check(self) -> None:  # noqa: B027  # most brokers need no check
        """Raise ConfigurationError if `declare` would fail. This changes nothing."""

    @abstractmethod
    async def _adopt(self) -> None:
        """Prepare a new group that a deploy has declared, and may have run."""

    @abstractmethod
    async def cover(self) -> None:
        """Reach `Step.COVERED`, and do the work that does not need the old workers to stop. Raises Unfinished."""

    @abstractmethod
    async def skip_settled(self) -> None:
        """Acknowledge in the new group what the old one has settled. Its workers must be stopped."""

    @abstractmethod
    async def forward(self) -> int:
        """Republish what only the old group has, and return how many messages that were. This consumes its backlog."""

    async def _forward(self, is_needed: Callable[[Delivery], bool], remaining: IdSet | None = None) -> int:
        context = self._context
        forwarded = 0
        settings = context.inventory.app.settings.publisher

        async def process(deliveries: Sequence[Delivery]) -> None:
            nonlocal forwarded
            own = [delivery for delivery in deliveries if delivery.message.only_group in (None, context.old)]
            messages = [self._readdress(delivery.message) for delivery in own if is_needed(delivery)]
            await send_in_order(partial(publisher.publish, deadline=DEFAULT_DEADLINE), messages, key=ordering_key)

            forwarded += len(messages)
            context.on_progress(f"topic '{self.topic}': forwarded {forwarded} replays and retries")
            if remaining is not None:
                for message in messages:
                    remaining.discard(message.id)

        async with open_publisher(self.backend, settings, lambda backend: backend.publisher()) as publisher:
            is_done = None if remaining is None else lambda: not remaining
            await drain(self.backend, self.topic, context.old, process, is_done)
        return forwarded

    def _readdress(self, message: Message) -> Message:
        new = self._context.new
        plain = replace(without_replay_header(message), only_group=new)
        if message.only_group is None or message.type not in self._handled_types:
            return plain

        # A broker that deduplicates would otherwise redeliver its stored copy, which names the old group
        replay = with_replay_header(plain, new)
        return replay if replay.size <= self._context.inventory.spec_of(self.topic).max_message_bytes else plain


class LogHandover(Handover):
    """For a broker that retains finished messages and lists pending ones. The new group starts at the earliest."""

    is_exact = True
    _start = "earliest"

    def __init__(self, context: RenameContext, topic: str, backend: Backend, metadata: KeepsMetadata) -> None:
        super().__init__(context, topic, backend, metadata)
        self._replayed: set[str] = set()  # the ids that are addressed to the new group

    async def check(self) -> None:
        has_both = self.old_status is not None and self.new_status is not None
        if self.progress.step == Step.NONE and has_both and not self.is_rollback:
            await self._adopt()

    async def _adopt(self) -> None:
        old = self._context.old
        new = self._context.new
        with closing(Spool()) as spool:
            pending = await self._scan(old, spool)
            lacking = pending.ids - (await self._scan(new, spool)).ids - pending.deferred
            if lacking:
                raise ConfigurationError(
                    f"group '{new}' of topic '{self.topic}' exists, and lacks {len(lacking)} of the pending messages "
                    f"of '{old}': it has run, or it has started later. To start it afresh, run 'reliamq groups remove "
                    f"{new} --keep-dead-letters' and rename again; its inbox stays, so only repeatable handlers get "
                    f"messages twice. If '{new}' has handled all of them, run 'reliamq groups remove {old}' instead"
                )

    async def cover(self) -> None:
        if self.progress.step < Step.COVERED:
            await self.advance(Step.COVERED)
        if self.old_status is not None and self.old_status.members:  # this shortens the time without workers
            await self._skip_round()

    async def skip_settled(self) -> None:
        for _ in range(MAX_ROUNDS):  # a message may have several copies
            if not await self._skip_round(is_final=True):
                return
        raise Unfinished(f"group '{self._context.old}' of topic '{self.topic}' is still consuming; stop its workers")

    async def _skip_round(self, *, is_final: bool = False) -> bool:
        """Acknowledge the settled messages of one listing, and return whether there were any."""
        context = self._context
        with closing(Spool()) as spool:
            # In this order, a message that is published in between counts as pending
            received = await self._scan(context.new, spool)
            pending = await self._scan(context.old, spool)
            await self.advance(self.progress.step)  # fails if another run has begun to consume the old backlog

            settled = received.ids - pending.ids
            for message_id in self._replayed:
                settled.discard(message_id)

            await self._copy_leases(settled)
            if settled:
                await self._skip(settled, pending, IdSet(spool))
                return True

            if is_final:
                await self._copy_leases(pending.ids)
                self._check_retries(pending, received)
            return False

    async def _skip(self, settled: IdSet, pending: Pending, seen: IdSet) -> None:
        async def find_settled(deliveries: Sequence[Delivery]) -> Collection[int]:
            indexes = set()
            for index, delivery in enumerate(deliveries):
                message = delivery.message
                if message.only_group == self._context.new:  # an operator has replayed it to the new group
                    self._replayed.add(message.id)
                elif message.only_group is not None or message.id in settled:
                    indexes.add(index)
                if message.id in settled and message.only_group in (None, self._context.new):
                    seen.add(message.id)

            self._context.on_progress(f"topic '{self.topic}': skipped {len(seen)} of {len(settled)} settled messages")
            return indexes

        skipper = Skipper(find_settled, lambda message: message.id in pending.deferred)
        await skipper.run(self.backend, self.topic, self._context.new, lambda: len(seen) == len(settled))

    def _check_retries(self, pending: Pending, received: Pending) -> None:
        if waiting := pending.deferred - received.ids:
            raise Unfinished(
                f"{len(waiting)} retries or delayed messages of group '{self._context.old}' are not due yet, and topic "
                f"'{self.topic}' no longer retains their messages; run this command again when they are due"
            )

    async def _copy_leases(self, ids: IdSet) -> None:
        if (leases := self._context.leases) is not None:
            for page in ids.pages():
                for message_type in self._handled_types:
                    await leases.copy(self.topic, message_type, page)
                self._context.on_progress(f"topic '{self.topic}': copying the leases of {len(ids)} messages")

    async def forward(self) -> int:
        with closing(Spool()) as spool:
            pending = await self._scan(self._context.old, spool)
            received = await self._scan(self._context.new, spool)
            self._check_retries(pending, received)

            lacking = pending.ids - received.ids
            if not lacking:
                return 0
            return await self._forward(lambda delivery: delivery.message.id in lacking, pending.ids - received.ids)

    async def _scan(self, group: str, spool: Spool) -> Pending:
        return await scan_pending(self.backend, self.topic, group, spool, self._context.on_progress)


class QueueHandover(Handover):
    """For a broker whose new groups get only new messages. The old workers must first finish the earlier ones.

    Meanwhile they also settle some that the new group has. The inbox, the dead letters and the drops identify those.

    After a rollback, those workers are gone. The backlog is then republished while the topic's publishers are held.
    """

    is_exact = False
    _start = "latest"

    async def _adopt(self) -> None:
        # The old workers are about to catch up, and must not repeat what the new group has handled
        context = self._context
        await context.records.copy_processed(self.topic, context.new, context.old, context.on_progress)

    async def cover(self) -> None:
        if self.progress.step >= Step.COVERED:
            return

        context = self._context
        catch_up = CatchUp(self.backend, self.topic, context.old, ignores_retries=context.dead_letters_retries)
        has_workers = self.old_status is not None and bool(self.old_status.members)

        def show_progress() -> None:
            context.on_progress(f"topic '{self.topic}': waiting for group '{context.old}': {catch_up.obstacle}")

        if await catch_up.wait(CATCH_UP_SECONDS if has_workers else 0.0, show_progress):
            await self.advance(Step.COVERED, has_early_retries=context.dead_letters_retries)
        elif has_workers or not self.is_rollback:
            raise Unfinished(self._describe_backlog(catch_up, has_workers))
        elif catch_up.has_unlisted_retries and not context.dead_letters_retries:
            raise Unfinished(
                f"group '{context.old}' may have delayed retries, which this broker cannot list; run this command "
                "again when they are due. With --dead-letter-retries, they become dead letters instead"
            )
        else:
            await self.advance(Step.COVERED, has_early_retries=True, declared_at=inf)

    def _describe_backlog(self, catch_up: CatchUp, has_workers: bool) -> str:
        context = self._context
        remedy = "Keep its workers running" if has_workers else "Start its workers, with the old name"
        text = (
            f"this broker gives group '{context.new}' only new messages, so '{context.old}' must finish the earlier "
            f"ones of topic '{self.topic}', but {catch_up.obstacle}. {remedy}, and run this command again"
        )
        if catch_up.has_unlisted_retries and not context.dead_letters_retries:
            text += ". With --dead-letter-retries, it does not wait for delayed retries, which become dead letters"
        return text

    async def skip_settled(self) -> None:
        context = self._context
        status = await context.inventory.read_status(self.backend, self.topic, context.new)
        if status is None or not status.unfinished:
            return

        dead = {
            identity_of(record.message) for record in await read_dead_letters(self.backend, self.topic, context.old)
        }
        history = Internals(context.inventory.app).history.snapshot()
        async with open_tracker(history) as tracker:

            async def find_settled(deliveries: Sequence[Delivery]) -> Collection[int]:
                messages = [delivery.message for delivery in deliveries]
                recorded = await find_recorded(tracker, context.old, messages, context.leases)
                context.on_progress(f"topic '{self.topic}': skipped {skipper.skipped} settled messages")
                return {
                    index
                    for index, message in enumerate(messages)
                    if message.only_group != context.new
                    and (index in recorded or identity_of(message) in dead or self._is_ignored(message))
                }

            skipper = Skipper(find_settled, lambda message: delay_left(message, time.time()) is not None)
            await skipper.run(self.backend, self.topic, context.new, lambda: skipper.idle_seconds > QUIET_SECONDS)

    def _is_ignored(self, message: Message) -> bool:
        """Return whether a worker would acknowledge a message without calling a handler, or gets it from `forward`."""
        is_unhandled = message.type in self._reader.by_type and message.type not in self._handled_types
        return is_unhandled or message.only_group is not None or self.republishes_backlog

    async def forward(self) -> int:
        progress = self.progress

        def is_needed(delivery: Delivery) -> bool:
            message = delivery.message
            may_be_early = delivery.attempt > 1 or DUE_HEADER in message.headers
            may_be_early |= message.time.timestamp() < progress.declared_at
            return message.only_group is not None or (progress.has_early_retries and may_be_early)

        if not self.republishes_backlog:
            return await self._forward(is_needed)

        self._context.on_progress(f"topic '{self.topic}': telling the publishers to hold, which takes {LEASE_WAIT}")
        async with open_session(self.backend) as session, Barrier(session.watchers[0], self.topic).holding() as is_held:
            if not is_held:
                raise Unfinished(f"another command is changing topic '{self.topic}'; run this one again in a minute")

            with closing(Spool()) as spool:
                forwarded = IdSet(spool)
                await self._keep_only_forwarded(forwarded)
                return await self._forward(lambda delivery: _copy_id(delivery.message) not in forwarded)

    async def _keep_only_forwarded(self, forwarded: IdSet) -> None:
        """Empty the new group, except for what an interrupted run has forwarded, which is added to `forwarded`.

        Those messages go to the end of the queue, because holding them would hide the newer ones behind them.
        """
        context = self._context
        status = await context.inventory.read_status(self.backend, self.topic, context.new)
        if status is None or not status.unfinished:
            return

        async def requeue(deliveries: Sequence[Delivery]) -> Collection[int]:
            messages = dict(enumerate(delivery.message for delivery in deliveries))
            own = {index: message for index, message in messages.items() if message.only_group == context.new}
            moving = [index for index, message in own.items() if can_move and _copy_id(message) not in forwarded]

            publish = partial(publisher.publish, deadline=DEFAULT_DEADLINE)
            await send_in_order(publish, [own[index] for index in moving], key=ordering_key)
            for message in own.values():
                forwarded.add(_copy_id(message))
            return {*moving, *(messages.keys() - own.keys())}

        can_move = not self.backend.capabilities.deduplicates
        settings = context.inventory.app.settings.publisher
        async with open_publisher(self.backend, settings, lambda backend: backend.publisher()) as publisher:
            skipper = Skipper(requeue, lambda message: delay_left(message, time.time()) is not None)
            await skipper.run(self.backend, self.topic, context.new, lambda: skipper.idle_seconds > QUIET_SECONDS)


def _copy_id(message: Message) -> str:
    """Return what a message shares only with its forwarded copy."""
    return f"{qualified_id(message)} {message.time.timestamp()}"


def create_handover(context: RenameContext, topic: str) -> Handover:
    """Return the handover that suits the broker of a topic. Raises NotSupported if none does."""
    backend = context.inventory.own_backend(topic, "rename a group")
    lists_and_deletes = isinstance(backend, ListsPending) and isinstance(backend, DeletesGroups)
    if not lists_and_deletes or not isinstance(backend, KeepsMetadata):
        raise NotSupported(
            f"cannot rename a group on backend '{backend.name}', which would have to store metadata, list pending "
            "messages and delete groups; keep the old name"
        )

    has_log = backend.capabilities.keeps_finished and isinstance(backend, ScansPending)
    return (LogHandover if has_log else QueueHandover)(context, topic, backend, backend)
