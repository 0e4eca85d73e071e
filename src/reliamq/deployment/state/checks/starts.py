"""Finds the groups whose `start="latest"` had no effect, because another declaration had already created them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from reliamq.brokers import open_group_reader
from reliamq.deployment.state.checks.former_brokers import read_routes
from reliamq.deployment.state.layout import ConfiguredBroker, Layout
from reliamq.group_catalog.queries import own_groups
from reliamq.group_catalog.tags import BrokerTags, GroupTags, change_tags, read_tags
from reliamq.parts._finding_codes import Code, with_code
from reliamq.spi import Finding, GroupListing, KeepsCheckpoints, KeepsMetadata, Severity
from reliamq.stores.progress_table.deployment_state import DeploymentState
from reliamq.topics.groups import GroupKey

__all__ = ["describe_ignored_start", "find_ignored_starts", "groups_from_latest", "record_start_positions"]


def groups_from_latest(broker: ConfiguredBroker) -> Sequence[GroupKey]:
    """Return the groups to check. Those of an external topic are left out, because its owner may own them."""
    if not isinstance(broker.members[0], KeepsMetadata):
        return []

    specs = [spec for spec in broker.specs if spec.foreign is None]
    return [(spec.name, group.name) for spec in specs for group in spec.groups if group.start == "latest"]


async def record_start_positions(
    broker: ConfiguredBroker, state: DeploymentState, before: Mapping[str, GroupListing]
) -> Sequence[GroupKey]:
    """Record on the broker whether each start has taken effect, and return the groups for which it has not.

    Args:
        broker: The broker, on which the application has just declared its groups.
        state: The deployment state from before that.
        before: The groups that the broker had before that.
    """
    member = broker.members[0]
    tags = await read_tags(member)
    ignored = []

    for topic, name in groups_from_latest(broker):
        is_new = before[topic].incomplete_reason is None and name not in before[topic].names
        known = tags.of(topic).started_latest.get(name)
        has_effect = is_new or known

        if has_effect is None:
            has_effect = not await _has_unwanted_backlog(broker, (topic, name), state)
        if has_effect != known:
            await change_tags(member, topic, partial(_tag, name, has_effect))
        if not has_effect:
            ignored.append((topic, name))

    return ignored


def _tag(group: str, has_effect: bool, tags: GroupTags) -> None:
    # The process that has created the group knows better than one that started at the same time
    tags.started_latest[group] = has_effect or tags.started_latest.get(group, False)


async def _has_unwanted_backlog(broker: ConfiguredBroker, group: GroupKey, state: DeploymentState) -> bool:
    """Return whether an existing group has messages, and was not created by an earlier start of this application."""
    topic, name = group
    if (record := own_groups(state, topic).get(name)) is not None:
        if record.start != "earliest":
            return False
    elif isinstance(member := broker.members[0], KeepsCheckpoints):
        async with member.checkpoints() as checkpoints:
            if any(await checkpoints.read([group])):
                return False

    async with open_group_reader(broker.backend, [spec for spec in broker.specs if spec.name == topic]) as read:
        return any(status.group == name and status.unfinished for status in await read() or ())


async def find_ignored_starts(layout: Layout) -> Sequence[GroupKey]:
    """Return the groups that `record_start_positions` has tagged. This changes nothing."""
    ignored: list[GroupKey] = []
    for broker in layout.brokers:
        if groups := groups_from_latest(broker):
            tags = BrokerTags((await read_routes(broker.members[0])).entries)
            ignored += [(topic, name) for topic, name in groups if tags.of(topic).started_latest.get(name) is False]
    return ignored


def describe_ignored_start(group: GroupKey) -> Finding:
    topic, name = group
    finding = Finding(
        Severity.NOTE,
        f"group '{name}' of topic '{topic}'",
        "start",
        "earliest",
        "latest",
        'start="latest" is ignored, because the group already existed with older messages. A publisher that lists '
        "the group in groups= creates it too.",
        f"To skip those messages, stop the group's workers, run 'reliamq groups remove MODULE:APP {name} --topic "
        f"{topic}', and declare the same start in every service; to handle them, remove start=",
        problem="it starts at the earliest message instead of the latest",
    )
    return with_code(finding, Code.IGNORED_START, topic, name)
