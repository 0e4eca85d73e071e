"""Renames a consumer group, while its publishers keep running.

1. The new group is paused and declared, and gets the old group's backlog. The old workers may still run.
2. Once they have stopped, the old group is paused, and the new one skips what the old one has settled.
3. The inbox, the leases, the history and the dead letters follow, and then the replays in the old backlog.
4. The old group is deleted, and the new one resumes.

`reliamq.group_catalog.journal` records the steps that must not run again. The others can be repeated.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial

from reliamq.app import Internals
from reliamq.deployment.state import forget_group
from reliamq.group_catalog.journal import Step, discard_progress
from reliamq.group_catalog.retirements import change_retirements, record_rename
from reliamq.handlers import Handler, IdempotencyKey
from reliamq.handlers.handler import call_of
from reliamq.operations.groups import pauses
from reliamq.operations.groups.handover import Handover, RenameContext, Unfinished, create_handover
from reliamq.operations.groups.inventory import Inventory, delete_group, read_dead_letters
from reliamq.operations.groups.records import open_lease_copier, open_records
from reliamq.operations.groups.recovery import describe_unfinished_recovery
from reliamq.operations.groups.transfer import Stalled
from reliamq.parts.paging import pages_of, remove_from
from reliamq.spi import BrokerUnavailable, ConfigurationError, Confirmation, NotSupported
from reliamq.spi.arguments import check_name
from reliamq.topics.groups import SAGA_PREFIX

__all__ = ["Rename", "open_rename"]

DEAD_LETTER_SECONDS = 30.0
SAGA = (
    "a saga cannot be renamed, because its name is also in its instances, its pending timeouts and the ids of its "
    "messages. Keep the name in Saga(…); its variable, its functions and its state class can have any names. If a "
    "release has already changed it, deploy the old name again, and run 'reliamq groups remove saga.NEW'"
)


class Rename:
    """One run of a rename: call `plan`, and then `run`. Create it with `open_rename`.

    Attributes:
        handovers: The topics on which anything is left of the old group.
        dead_letters: The number of dead letters to move, by topic.
        risks: Why an effect could repeat.
        notes: What the operator should know afterwards.
    """

    def __init__(self, context: RenameContext, handovers: Sequence[Handover]) -> None:
        self.handovers = handovers
        self.dead_letters: dict[str, int] = {}
        self.risks: list[str] = []
        self.notes: list[str] = []
        self._context = context
        self._app = context.inventory.app

    async def plan(self) -> None:
        """Check that the group can be renamed. This changes nothing.

        Raises:
            ConfigurationError: The old group does not exist, or the new one is in use.
        """
        context = self._context
        await context.records.check()

        found = []
        for handover in self.handovers:
            await handover.refresh()
            topic = handover.topic
            self.dead_letters[topic] = len(await read_dead_letters(handover.backend, topic, context.old))

            is_left = handover.old_status is not None or handover.progress.step or self.dead_letters[topic]
            if is_left or self._is_reversal(handover) or await context.records.has_processed(topic, context.old):
                found.append(handover)

        if not found:
            topics = ", ".join(f"'{handover.topic}'" for handover in self.handovers)
            raise ConfigurationError(
                f"nothing is left of a group '{context.old}' on {topics}; see 'reliamq groups list'"
            )

        self.handovers = found
        if consumers := await self.describe_consumers(context.new):
            raise ConfigurationError(f"{consumers}, so nothing was changed; stop its workers first")

        is_paused = await pauses.paused_by(self._app.settings, context.old) == pauses.BY_RENAME
        for handover in self._unfinished():
            if not handover.progress.revision and self._was_renamed(handover, is_paused):
                raise ConfigurationError(
                    f"group '{context.old}' was renamed before, and an old release has declared it again on topic "
                    f"'{handover.topic}'; replace that release, and run "
                    f"`reliamq groups remove MODULE:APP {context.old}`"
                )

            await handover.check()
            if handover.progress.step < Step.SKIPPED:
                self.risks += self._describe_risks(handover)
                if risk := await describe_unfinished_recovery(context, handover):
                    self.risks.append(risk)

    def _was_renamed(self, handover: Handover, is_paused: bool) -> bool:
        """Return whether the old name is already that of an earlier rename, so that its group is not the real one."""
        if retirement := handover.retirements.get(self._context.old):
            return bool(retirement.successor)
        return is_paused and not self._is_reversal(handover)  # a restore may have brought an earlier pause back

    def _is_reversal(self, handover: Handover) -> bool:
        retirement = handover.retirements.get(self._context.new)
        return retirement is not None and retirement.successor == self._context.old

    def _unfinished(self) -> Sequence[Handover]:
        """Return the topics whose old group may still have something that the new one lacks."""
        return [
            handover
            for handover in self.handovers
            if handover.old_status is not None and handover.progress.step < Step.FORWARDED
        ]

    async def describe_consumers(self, group: str) -> str | None:
        """Say which consumers of the old or the new group the rename has to wait for, or return None."""
        inventory = self._context.inventory
        is_paused = await pauses.paused_by(self._app.settings, group) not in (None, pauses.BY_RENAME)

        for handover in self._unfinished():
            if group == self._context.new and not handover.is_exact and handover.progress.step >= Step.SKIPPED:
                continue  # only replays are left to forward, which does not depend on the new group's backlog

            status = await inventory.read_status(handover.backend, handover.topic, group)
            is_suspended = group == self._context.new and (handover.is_rollback or bool(handover.progress.step))
            is_suspended |= group == self._context.old and handover.progress.step >= Step.SKIPPED
            consumers = await inventory.describe_consumers(
                handover.backend, status, is_paused=is_paused, is_suspended=is_suspended
            )
            if consumers:
                return consumers
        return None

    def _describe_risks(self, handover: Handover) -> Sequence[str]:
        status = handover.old_status
        has_work = bool(self.dead_letters[handover.topic] or (status and (status.unfinished or status.members)))
        is_kept = handover.new_status is not None and (handover.progress.step or not handover.is_rollback)
        can_overlap = not handover.is_exact and bool(is_kept or (status and status.members))

        risks = []
        for handler in handover.handlers:
            subject = f"handler {handler.name}"
            if has_work and _takes_idempotency_key(handler):
                risks.append(
                    f"{subject} takes an IdempotencyKey, which depends on the group's name, so a request that has "
                    "failed or was interrupted is repeated with another key"
                )
            if can_overlap and handler.effects == "repeatable":
                risks.append(
                    f"{subject} is repeatable, and this broker does not list pending messages, so the messages that "
                    "are handled during the rename are handled again"
                )
            if handler.effects == "lease" and self._context.leases is not None:
                risks.append(
                    f"{subject} has its leases outside the database, where they cannot be listed. Only those of the "
                    "messages on the broker are copied, so an older message takes effect again if it is published again"
                )
            if handler.effects == "transaction" and not Internals(self._app).context.has_inbox:
                risks.append(f"{subject} has its processed ids in the guard of transactions=; copy them yourself")
        return list(dict.fromkeys(risks))  # a handler of a union is listed once for each type

    async def run(self) -> None:
        """Rename the group.

        Raises:
            Unfinished: The old workers are running, or must finish some messages first.
        """
        context = self._context
        settings = self._app.settings

        if unfinished := self._unfinished():
            await self._skip_settled([handover for handover in unfinished if handover.progress.step < Step.SKIPPED])

        waiting = [
            handover
            for handover in self.handovers
            if not await self._hand_over(handover, is_unfinished=handover in unfinished)
        ]

        # The old name stays paused, so that a worker of an old release does not consume the topic from its start
        paused_by = await pauses.paused_by(settings, context.old)
        await pauses.release(settings, context.new)
        if paused_by is not None and paused_by != pauses.BY_RENAME:
            await pauses.hold(settings, context.new, paused_by)
            await pauses.release(settings, context.old, by_anyone=True)
            await pauses.hold(settings, context.old)
            self.notes.append(f"group '{context.new}' is paused, as '{context.old}' was")

        if waiting:
            raise Unfinished(
                f"the workers of '{context.new}' can start, but '{context.old}' cannot be deleted from topic "
                f"'{waiting[0].topic}' yet, because some of its retries are not due; run this command again then"
            )

        for handover in self.handovers:
            await discard_progress(handover.backend, handover.progress)
        self._add_notes()

    async def _skip_settled(self, handovers: Sequence[Handover]) -> None:
        """Bring the new group to the state of the old one. Until this ends, the old workers can take over again."""
        if not handovers:
            return

        context = self._context
        await pauses.hold(self._app.settings, context.new)
        for handover in handovers:
            if handover.progress.step < Step.DECLARED:
                await handover.declare()
        for handover in handovers:
            await handover.cover()

        try:
            await self._stop_old_group()
            for handover in handovers:
                await handover.skip_settled()
        except Unfinished:
            if all(handover.progress.step < Step.SKIPPED for handover in self.handovers):
                await pauses.release(self._app.settings, context.old)
            raise

        for handover in handovers:
            await handover.advance(Step.SKIPPED)

    async def _stop_old_group(self) -> None:
        context = self._context
        consumers = await self.describe_consumers(context.old)
        if consumers is None:
            await pauses.hold(self._app.settings, context.old)
            consumers = await self.describe_consumers(context.old)  # a worker may have started before the pause

        if consumers is not None:
            raise Unfinished(
                f"group '{context.new}' is prepared, but {consumers}. Stop the workers, and run this command again"
            )

    async def _hand_over(self, handover: Handover, *, is_unfinished: bool) -> bool:
        """Move everything else, and return whether the old group could be deleted."""
        context = self._context
        topic = handover.topic

        await context.records.copy_processed(topic, context.old, context.new, context.on_progress)
        has_all_records = context.leases is None
        await context.records.move_history(topic, context.old, context.new, has_all_records=has_all_records)
        await context.records.readdress_outbox(topic, context.old, context.new)
        await self._move_dead_letters(handover)

        if is_unfinished:
            try:
                await handover.forward()
            except Stalled:
                if handover.is_exact or handover.republishes_backlog:
                    raise
                await self._retire_old_name(handover)
                return False
            await handover.advance(Step.FORWARDED)

        if handover.progress.step or self._is_reversal(handover):
            await self._retire_old_name(handover)
        if handover.progress.step:
            await delete_group(handover.backend, topic, context.old)
        await forget_group(Internals(self._app).context, topic, context.old)
        return True

    async def _retire_old_name(self, handover: Handover) -> None:
        change = partial(record_rename, self._context.old, self._context.new)
        await change_retirements([handover.backend], handover.topic, change)

    async def _move_dead_letters(self, handover: Handover) -> None:
        context = self._context
        records = await read_dead_letters(handover.backend, handover.topic, context.old)
        if not records:
            return

        async with handover.backend.dead_letters() as store:
            for page in pages_of(records):
                context.on_progress(f"topic '{handover.topic}': moving {len(records)} dead letters")
                if context.leases is not None:
                    for record in page:
                        await context.leases.copy(handover.topic, record.message.type, [record.message.id])

                moved = [replace(record, group=context.new) for record in page]
                for outcome in await store.add(moved, deadline=time.monotonic() + DEAD_LETTER_SECONDS):
                    if not isinstance(outcome, Confirmation):
                        detail = f"it has not stored a dead letter ({outcome.detail}); run the command again"
                        raise BrokerUnavailable(handover.backend.url, detail)

            await remove_from(store, records)

    def _add_notes(self) -> None:
        context = self._context
        if any(context.old in context.inventory.declared_groups(handover.topic) for handover in self.handovers):
            self.notes.append(
                f"this code still declares group '{context.old}', and creates it again when it starts; "
                "deploy the new name"
            )
        if any(not handover.is_exact for handover in self.handovers):
            self.notes.append(
                f"a delayed retry of '{context.old}' becomes a dead letter when it is due; run this command again "
                f"then, which moves it to '{context.new}'"
            )


def _takes_idempotency_key(handler: Handler) -> bool:
    call = call_of(handler)
    resolvers = [*handler._resolvers, *(() if call is None else call.handler._resolvers)]
    return any(resolver.__module__ == IdempotencyKey.__module__ for _, resolver in resolvers)


def _find_handlers(inventory: Inventory, old: str, new: str) -> Sequence[Handler]:
    """Return the handlers of the group, which the application may have under its old or its new name."""
    check_name("the old name", old)
    check_name("the new name", new)
    if old == new:
        raise ConfigurationError(f"the old and the new name are both '{old}'")

    app = inventory.app
    if {old, new} & {SAGA_PREFIX + name for name in Internals(app).sagas}:
        raise NotSupported(SAGA)

    handlers = [handler for handler in app.handlers if handler.group in (old, new)]
    if not handlers:
        raise ConfigurationError(
            f"the application has no handler in group '{old}' or '{new}'; run this command in the service that runs "
            "the group, because its database has the inbox"
        )
    if len({handler.group for handler in handlers}) > 1:
        raise ConfigurationError(
            f"the application has handlers in both '{old}' and '{new}', but groups cannot be merged; "
            "choose an unused name"
        )
    if any(handler.topic.name in app.schedules for handler in handlers):
        raise NotSupported(
            "a schedule cannot be renamed. Deploy the new name between two runs, and then remove the old group"
        )
    return handlers


@asynccontextmanager
async def open_rename(
    inventory: Inventory, old: str, new: str, *, dead_letters_retries: bool, on_progress: Callable[[str], None]
) -> AsyncIterator[Rename]:
    """Yield a rename of a group on all topics for which the application has its handlers.

    Raises:
        ConfigurationError: A name is invalid, or this group cannot be renamed.
    """
    app = inventory.app
    handlers = _find_handlers(inventory, old, new)
    has_lease_server = Internals(app).lease_store is not None or app.settings.leases is not None

    async with AsyncExitStack() as stack:
        records = await stack.enter_async_context(open_records(app))
        leases = None
        if has_lease_server and any(handler.effects == "lease" for handler in handlers):
            leases = await stack.enter_async_context(open_lease_copier(app, old, new))

        context = RenameContext(inventory, old, new, records, leases, dead_letters_retries, on_progress)
        topics = sorted({handler.topic.name for handler in handlers})
        yield Rename(context, [create_handover(context, topic) for topic in topics])
