"""Finds a group that cannot be renamed yet, because it may have to redo effects that its database has lost.

The ids of follow-up messages depend on the group (I7). Under a new name, other services would not recognize them.
"""

from __future__ import annotations

import logging
import time

from reliamq.group_catalog.tags import read_tags
from reliamq.operations.groups.handover import CATCH_UP_SECONDS, Handover, RenameContext
from reliamq.operations.groups.pending import CatchUp
from reliamq.parts.data_loss import REPAIR_COMMAND
from reliamq.spi import KeepsCheckpoints, NotPermitted
from reliamq.topics.groups import GroupKey

__all__ = ["describe_unfinished_recovery"]

logger = logging.getLogger("reliamq.checkpoints")

RECOVERY_SECONDS = 3 * 86_400.0
"""For this long after a loss, a backlog may contain repaired messages."""


async def describe_unfinished_recovery(context: RenameContext, handover: Handover) -> str | None:
    """Return why the rename could repeat follow-up messages, or None. This may wait for the old group's workers."""
    if not any(handler.effects == "transaction" for handler in handover.handlers):
        return None
    if not await _has_unnoticed_loss(context, handover) and not await _may_have_pending_repairs(context, handover):
        return None

    old = context.old
    first_step = f"Let '{old}' consume" if context.inventory.runs(handover.topic, old) else f"Deploy '{old}' again"
    return (
        f"the database has lost data, and group '{old}' may not have redone the lost effects yet. Under another name, "
        f"its follow-up messages would get new ids. {first_step}, run `{REPAIR_COMMAND}` in each publisher, and begin "
        "the rename while its workers are running"
    )


async def _has_unnoticed_loss(context: RenameContext, handover: Handover) -> bool:
    """Return whether the database has gone back since the old group's workers last ran."""
    backend = handover.backend
    if not isinstance(backend, KeepsCheckpoints) or context.inventory.app.tenants is not None:
        return False

    # A worker may advance the checkpoint of any of its groups for the messages of all
    databases = await context.records.checkpoints()
    keys = {(handover.topic, context.old)}
    for database in databases:
        keys.update((await database.read(_groups_with_inbox(context, backend))).reserved)
    groups = sorted(keys)

    # In this order, a concurrent checkpoint does not look like a loss
    try:
        async with backend.checkpoints() as checkpoints:
            values = await checkpoints.read(groups)
    except NotPermitted as error:  # workers also run without this permission
        logger.warning("cannot check whether the database of group '%s' has lost data: %s", context.old, error)
        return False

    states = [await database.read(groups) for database in databases]

    reserved = {group: value for group, value in zip(groups, values, strict=True) if value % 2}
    return any(state.reserved.get(group, 0) < value for state in states for group, value in reserved.items())


def _groups_with_inbox(context: RenameContext, backend: object) -> list[GroupKey]:
    """Return the application's groups on a broker that have an inbox or leases, with their names before the rename."""
    inventory = context.inventory
    return [
        (handler.topic.name, context.old if handler.group == context.new else handler.group)
        for handler in inventory.app.handlers
        if handler.effects != "repeatable" and inventory.brokers.backend_for(handler.topic.name) is backend
    ]


async def _may_have_pending_repairs(context: RenameContext, handover: Handover) -> bool:
    # Beginning this rename, or the one that it reverses, has already passed the check for earlier losses
    now = time.time()
    checked_at = max(now - RECOVERY_SECONDS, handover.progress.declared_at)
    if handover.is_rollback:
        removed = (await read_tags(handover.backend)).of(handover.topic).removed
        checked_at = max(checked_at, removed.get(context.new, 0.0))

    losses = [await database.read_loss() for database in await context.records.checkpoints()]
    if not any(loss is not None and now - loss.age_seconds > checked_at for loss in losses):
        return False

    catch_up = CatchUp(handover.backend, handover.topic, context.old, ignores_retries=context.dead_letters_retries)
    has_workers = handover.old_status is not None and bool(handover.old_status.members)

    def show_progress() -> None:
        context.on_progress(f"topic '{handover.topic}': waiting for group '{context.old}': {catch_up.obstacle}")

    return not await catch_up.wait(CATCH_UP_SECONDS if has_workers else 0.0, show_progress)
