"""Compares checkpoints that no monitor advances any more."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from reliamq.brokers.first_contact import require_checked
from reliamq.durability.checkpoints.losses import report_database_loss
from reliamq.durability.reporting import DatabaseLossReporter
from reliamq.spi import KeepsCheckpoints
from reliamq.stores.lock_table.checkpoints import DatabaseCheckpoints
from reliamq.topics.groups import GroupKey

__all__ = ["compare_once"]


async def compare_once(
    broker: KeepsCheckpoints, database: DatabaseCheckpoints, groups: Sequence[GroupKey], reporter: DatabaseLossReporter
) -> None:
    """Report and record a database that is behind the broker in one of these checkpoints. Raises their errors.

    A broker that is behind is not reported, because an operator may have deleted a former topic.
    """
    reserved = (await database.read(groups)).reserved if groups else {}
    if not reserved:
        return

    await require_checked(broker)
    async with broker.checkpoints() as checkpoints:
        values = await checkpoints.read(list(reserved))

    for group, value in zip(reserved, values, strict=True):
        if value > reserved[group]:
            await database.reserve([group], value, partial(report_database_loss, reporter, group, value))
