"""Finds the topics, groups and sagas that an application no longer declares, and that still have unfinished work."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from reliamq.brokers import open_group_reader
from reliamq.brokers.verification import required_durability
from reliamq.deployment.registry.entries import Registration, services_running
from reliamq.deployment.registry.snapshot import Observed
from reliamq.deployment.state.checks.former_brokers import read_routes
from reliamq.deployment.state.checks.registrations import identify_among, read_registrations
from reliamq.deployment.state.layout import ConfiguredBroker, Layout
from reliamq.group_catalog.queries import own_groups
from reliamq.group_catalog.retirements import retirements_in
from reliamq.parts._finding_codes import Code, with_code
from reliamq.runtime.text import format_count
from reliamq.spi import Finding, GroupSpec, GroupStatus, Severity, TopicSpec, return_topic
from reliamq.stores import Databases
from reliamq.stores.progress_table.deployment_state import DeploymentState
from reliamq.topics.groups import SAGA_PREFIX, GroupKey

__all__ = ["FormerNames", "find_former_names"]

ROLLOUT_SECONDS = 900.0
"""For this long, a new name without a worker is taken for that of a newer version which is being rolled out."""
MAX_LISTED_DEAD_LETTERS = 100

Work = Counter[str]
"""Numbers of unfinished items, by their singular noun."""


@dataclass(slots=True)
class FormerNames:
    """The result of `find_former_names`.

    Attributes:
        findings: One for each name with unfinished work.
        moved: The groups that another service runs now.
    """

    findings: list[Finding] = field(default_factory=list)
    moved: set[GroupKey] = field(default_factory=set)


async def find_former_names(layout: Layout, state: DeploymentState, databases: Databases, now: float) -> FormerNames:
    """Compare the deployment state with the application. Without a former name, this connects to no server.

    A name is not former while a process uses it, as during a rolling deploy. Raises the errors of the servers.
    """
    if not layout.specs:  # a relay or a command without the application would take every name for a former one
        return FormerNames()

    topics, groups = _undeclared_names(layout, state, now)
    if not topics and not groups:
        return FormerNames()

    statuses: dict[GroupKey, list[GroupStatus]] = {}
    entries: list[Observed[Registration]] = []
    successors: dict[GroupKey, str] = {}
    for broker in layout.brokers:
        names = {name for name in topics | {topic for topic, _ in groups} if _is_on(broker, name, layout, state)}
        if names:
            statuses |= await _read_statuses(layout, broker, state, [key for key in groups if key[0] in names])
            entries += await read_registrations(broker)
            successors |= await _read_successors(broker, names)

    # After a rollback, the group that has the backlog is only waiting for its old name
    groups -= {(key[0], successor) for key, successor in successors.items() if key in layout.declared}

    own_id, registrations = await identify_among(entries, databases)
    moved = {key for other in registrations if own_id and other.database_id != own_id for key in other.groups} & groups
    is_networked = layout.app.get_backend().capabilities.networked
    live = {key for key in groups - moved if _has_consumers(key, statuses.get(key, []), registrations, is_networked)}
    topics -= {topic for topic in topics if _is_in_use(topic, state, live, registrations, own_id)}

    group_work = {key: _work_of(statuses.get(key, [])) for key in groups - moved - live}
    sagas = {name for _, name in group_work if name.startswith(SAGA_PREFIX)}
    sagas -= {name for _, name in layout.declared | live}

    from reliamq.deployment.state.checks.rows import count_rows

    topic_work, saga_work = await count_rows(databases, topics, sagas)
    return FormerNames(list(_describe(topics, sagas, group_work, topic_work, saga_work, successors)), moved)


def _undeclared_names(layout: Layout, state: DeploymentState, now: float) -> tuple[set[str], set[GroupKey]]:
    own_records = [state.topics.get(name) for name in layout.app.topics]
    declared = [state.find_group(*key) for key in layout.declared if key[0] in layout.app.topics]
    newest = max((now if record is None else record.since for record in (*own_records, *declared)), default=0.0)

    def is_upcoming(since: float, has_run: bool) -> bool:
        return since > newest and since > now - ROLLOUT_SECONDS and not has_run

    topics = {
        name
        for name, topic in state.topics.items()
        if name not in layout.specs
        and not is_upcoming(topic.since, any(group.has_run for group in topic.groups.values()))
    }
    groups = {
        (topic, name)
        for topic in state.topics
        for name, group in own_groups(state, topic).items()
        if (topic, name) not in layout.declared and not is_upcoming(group.since, group.has_run)
    }
    return topics, groups


def _is_on(broker: ConfiguredBroker, topic: str, layout: Layout, state: DeploymentState) -> bool:
    if topic in layout.specs:
        return any(spec.name == topic for spec in broker.specs)
    return state.topics[topic].broker_name == broker.name


async def _read_successors(broker: ConfiguredBroker, topics: Collection[str]) -> dict[GroupKey, str]:
    """Return the present name of each retired group, which is empty if it was removed."""
    entries = [(await read_routes(member)).entries for member in broker.members]
    return {(topic, name): its.successor for topic in topics for name, its in retirements_in(entries, topic).items()}


async def _read_statuses(
    layout: Layout, broker: ConfiguredBroker, state: DeploymentState, groups: Sequence[GroupKey]
) -> dict[GroupKey, list[GroupStatus]]:
    """Return the status of each group on its topic, and for an external topic also on its return topic."""
    durability = required_durability(broker.backend, layout.app.get_settings())
    owners: dict[GroupKey, GroupKey] = {}
    for topic, name in sorted(groups):
        is_external = state.topics[topic].is_external
        if topic in layout.specs or not is_external:  # an external topic can be read only with its declaration
            owners[topic, name] = (topic, name)
        if is_external:
            owners[return_topic(topic), name] = (topic, name)
    if not owners:
        return {}

    specs = [
        replace(
            layout.specs.get(source) or TopicSpec(source, durability=durability),
            groups=tuple(GroupSpec(name) for topic, name in owners if topic == source),
        )
        for source in dict.fromkeys(topic for topic, _ in owners)
    ]
    async with open_group_reader(broker.backend, specs) as read:
        found = await read() or ()

    statuses = defaultdict[GroupKey, list[GroupStatus]](list)
    for status in found:
        statuses[owners[status.topic, status.group]].append(await _with_dead_letters(broker, status))
    return statuses


async def _with_dead_letters(broker: ConfiguredBroker, status: GroupStatus) -> GroupStatus:
    if status.dead_letters is not None or status.members:
        return status

    async with broker.backend.dead_letters() as dead_letters:
        records = await dead_letters.find(topic=status.topic, group=status.group, limit=MAX_LISTED_DEAD_LETTERS)
    return replace(status, dead_letters=len(records))


def _has_consumers(
    group: GroupKey, statuses: Sequence[GroupStatus], registrations: Sequence[Registration], is_networked: bool
) -> bool:
    if any(status.members for status in statuses):
        return True

    # A registration outlasts its process, so it counts only if a consumer may have failed to answer the broker
    is_certain = bool(statuses) and not (is_networked and any("members" in status.estimates for status in statuses))
    return not is_certain and bool(services_running(registrations, group))


def _is_in_use(
    topic: str, state: DeploymentState, live: Collection[GroupKey], registrations: Sequence[Registration], own_id: str
) -> bool:
    """Return whether another process with this database still declares a topic."""
    if consumed := [name for name, group in own_groups(state, topic).items() if group.has_run]:
        return any((topic, name) in live for name in consumed)
    return any(registration.database_id == own_id and topic in registration.topics for registration in registrations)


def _work_of(statuses: Sequence[GroupStatus]) -> Work:
    work = Work()
    for status in statuses:
        work["pending message"] += max(0, status.unfinished - status.retrying)
        work["retrying message"] += status.retrying
        work["dead letter"] += status.dead_letters or 0
    return +work


def _describe(
    topics: Collection[str],
    sagas: Collection[str],
    group_work: Mapping[GroupKey, Work],
    topic_work: Mapping[str, Work],
    saga_work: Mapping[str, Work],
    retired: Collection[GroupKey],
) -> Iterator[Finding]:
    for saga in sorted(sagas):
        in_groups = [work for (_, name), work in group_work.items() if name == saga]
        if work := sum(in_groups, saga_work.get(saga, Work()) + topic_work.get(saga, Work())):
            yield _finding(
                f"former saga '{saga.removeprefix(SAGA_PREFIX)}'",
                work,
                "The application no longer includes it, so its instances never continue.",
                f"Include it again under this name until it has finished; to give it up, run "
                f"'reliamq groups remove MODULE:APP {saga}'",
                topic=None,
                group=saga,
            )

    for topic in sorted(set(topics).difference(sagas)):
        busy = {name: work for (its, name), work in group_work.items() if its == topic and work and name not in sagas}
        if work := sum(busy.values(), topic_work.get(topic, Work())):
            removals = [f"'reliamq groups remove MODULE:APP {name} --topic {topic}'" for name in sorted(busy)]
            yield _finding(
                f"former topic '{topic}'",
                work,
                "The application no longer declares it, so none of its handlers gets these messages.",
                "Declare the topic and its handlers again until the work is finished"
                + (f"; or discard the work on the broker with {' and '.join(removals)}" if removals else ""),
                topic=topic,
                group=None,
            )

    for (topic, name), work in sorted(group_work.items()):
        if not work or topic in topics or name in sagas:
            continue

        removal = f"reliamq groups remove MODULE:APP {name} --topic {topic}"
        if (topic, name) in retired:
            why = (
                "It was renamed or removed, but an old release has created it again, and it keeps collecting messages."
            )
            fix = f"Run `{removal}`"
        else:
            why = "The application no longer declares it and no worker runs it, but it keeps collecting messages."
            fix = (
                f"If it was renamed, run 'reliamq groups rename MODULE:APP {name} NEW'; if it is retired, run "
                f"'{removal}'; otherwise run its handlers again"
            )
        yield _finding(f"former group '{name}' of topic '{topic}'", work, why, fix, topic, name)


def _finding(subject: str, work: Work, why: str, fix: str, topic: str | None, group: str | None) -> Finding:
    counts = ", ".join(format_count(count, noun) for noun, count in work.items())
    problem = f"it still has {counts}"
    finding = Finding(Severity.RISKS, subject, "unfinished work", counts, "none", why, fix, problem=problem)
    return with_code(finding, Code.FORMER_NAME, topic, group)
