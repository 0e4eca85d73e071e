"""Finds the groups whose `start="latest"` had no effect, because another declaration had already created them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from reliamq.brokers import open_group_reader
from reliamq.deployment.memory.layout import Layout, Site
from reliamq.deployment.memory.marks import Marks, change_marks, read_marks
from reliamq.deployment.memory.records import GroupKey, Memory
from reliamq.spi import ConfigurationError, Finding, GroupListing, KeepsCheckpoints, KeepsMetadata, Severity

__all__ = ["describe_ignored_start", "find_ignored_starts", "groups_from_latest", "judge_starts"]


def groups_from_latest(site: Site) -> Sequence[GroupKey]:
    """Return the groups to check. Those of an external topic are left out, because its owner may own them."""
    if not isinstance(site.members[0], KeepsMetadata):
        return []

    specs = [spec for spec in site.specs if spec.foreign is None]
    return [(spec.name, group.name) for spec in specs for group in spec.groups if group.start == "latest"]


async def judge_starts(site: Site, memory: Memory, before: Mapping[str, GroupListing]) -> Sequence[GroupKey]:
    """Mark on the broker whether each start has taken effect, and return the groups for which it has not.

    Args:
        site: The broker, on which the application has just declared its groups.
        memory: The memory from before that.
        before: The groups that the broker had before that.
    """
    broker = site.members[0]
    marks = await read_marks(broker)
    ignored = []

    for topic, name in groups_from_latest(site):
        is_new = before[topic].incomplete_reason is None and name not in before[topic].names
        known = marks.of(topic).started_latest.get(name)
        has_effect = is_new or known

        if has_effect is None:
            has_effect = not await _has_unwanted_backlog(site, (topic, name), memory)
        if has_effect != known:
            await change_marks(broker, topic, partial(_mark, name, has_effect))
        if not has_effect:
            ignored.append((topic, name))

    return ignored


def _mark(group: str, has_effect: bool, marks: Marks) -> None:
    # The process that has created the group knows better than one that started at the same time
    marks.started_latest[group] = has_effect or marks.started_latest.get(group, False)


async def _has_unwanted_backlog(site: Site, group: GroupKey, memory: Memory) -> bool:
    """Return whether an existing group has messages, and was not created by an earlier start of this application."""
    record = memory.find_group(*group)
    if record is not None and record.is_own:
        if record.start != "earliest":
            return False
    elif isinstance(broker := site.members[0], KeepsCheckpoints):
        async with broker.checkpoints() as checkpoints:
            if any(await checkpoints.read([group])):
                return False

    async with open_group_reader(site.backend, [spec for spec in site.specs if spec.name == group[0]]) as read:
        return any(status.group == group[1] and status.unfinished for status in await read() or ())


async def find_ignored_starts(layout: Layout) -> Sequence[GroupKey]:
    """Return the groups that `judge_starts` has marked. This changes nothing."""
    ignored: list[GroupKey] = []
    for site in layout.sites:
        if groups := groups_from_latest(site):
            try:
                marks = await read_marks(site.members[0])
            except ConfigurationError:  # a user without this permission has written no mark either
                continue
            ignored += [(topic, name) for topic, name in groups if marks.of(topic).started_latest.get(name) is False]
    return ignored


def describe_ignored_start(group: GroupKey) -> Finding:
    topic, name = group
    return Finding(
        Severity.NOTE,
        f"group '{name}' of topic '{topic}'",
        "start",
        "earliest",
        "latest",
        'start="latest" is ignored, because the group already existed with older messages. A publisher that lists '
        "the group in groups= creates it too.",
        f"To skip those messages, stop the group's workers, run 'reliamq groups remove MODULE:APP {name} --topic "
        f"{topic}', and declare the same start in every service; to handle them, remove start=",
    )
