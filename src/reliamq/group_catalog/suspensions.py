"""Decides whether a rename or a removal keeps a group's workers from consuming. Nothing here does I/O."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from reliamq.group_catalog.journal import Step, renames_in
from reliamq.group_catalog.retirements import Entries, retirements_in
from reliamq.topics.groups import GroupKey

__all__ = ["BY_RENAME", "Suspension", "find_suspension"]

BY_RENAME = "reliamq groups rename"
"""The operator in the pauses of a rename. Unlike the broker's metadata, they also stop the workers of version 0.3."""

REPEATS = "so its workers would repeat effects"


@dataclass(frozen=True, slots=True)
class Suspension:
    """Why a group must not consume, and what resolves that.

    Attributes:
        reason: A clause about the group, which calls it "it".
        fix: A sentence with at most one command, which is safe to run.
        may_resume: Whether only a pause is left, which may be ended.
    """

    reason: str
    fix: str
    may_resume: bool = False

    def __str__(self) -> str:
        return f"{self.reason}. {self.fix}"


def find_suspension(
    brokers: Sequence[Entries], key: GroupKey, handled: Collection[GroupKey], paused_by: str | None
) -> Suspension | None:
    """Return why a group must not consume a topic, or None.

    Args:
        brokers: The metadata of the topic's broker, or of both brokers of a migration.
        key: The topic and the group.
        handled: The groups for which the application has handlers.
        paused_by: Who has paused the group, if it is paused.
    """
    topic, group = key
    retirements = retirements_in(brokers, topic)
    retirement = retirements.get(group)
    is_paused = paused_by == BY_RENAME

    for rename in (rename for entries in brokers for rename in renames_in(entries).values()):
        if rename.topic == topic and group in (rename.old, rename.new):
            inactive = rename.new if rename.step < Step.SKIPPED else rename.old
            if is_paused or retirement is not None or group == inactive:
                return Suspension(
                    f"the rename of '{rename.old}' to '{rename.new}' is unfinished",
                    f"Stop the workers of '{rename.old}', and run {_rename_command(rename.old, rename.new)}",
                )

    if retirement is not None:
        return _describe_retired(key, retirement.successor, handled, is_migrating=len(brokers) > 1)
    if not is_paused:
        return None

    if any(other.successor == group for other in retirements.values()):  # the database was restored
        return Suspension("a finished rename has left it paused", f"Run `reliamq resume MODULE:APP {group}`", True)

    # Version 0.3 has renamed it, or the broker was wiped since
    fix = f"Deploy the new name again, or rename the group back with 'reliamq groups rename MODULE:APP NEW {group}'"
    return Suspension(f"it was renamed, {REPEATS}", fix)


def _describe_retired(key: GroupKey, successor: str, handled: Collection[GroupKey], is_migrating: bool) -> Suspension:
    topic, group = key
    restore = f"`reliamq groups restore MODULE:APP {group}`"
    if not successor:
        reason = "it was removed, so its workers could repeat old messages and miss later ones"
        return Suspension(reason, f"To bring it back, run {restore}")

    reason = f"it was renamed to '{successor}', {REPEATS}"
    if (topic, successor) in handled:
        return Suspension(reason, f"To use the name for a second group, run {restore}")
    if is_migrating:
        return Suspension(reason, f"Deploy '{successor}' again, because no group can be renamed during a migration")
    return Suspension(reason, f"To rename it back, run {_rename_command(successor, group)}")


def _rename_command(old: str, new: str) -> str:
    return f"`reliamq groups rename MODULE:APP {old} {new}`"
