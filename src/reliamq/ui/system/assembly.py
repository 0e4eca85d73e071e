"""Combines what the services report into one view."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from starlette.exceptions import HTTPException

from reliamq.monitoring.ages import Age, group_age, outbox_age
from reliamq.monitoring.assessment import (
    STATES,
    Diagnosis,
    Level,
    assess_service,
    assess_unreadable,
    group_level,
    rank,
    worst,
)
from reliamq.monitoring.summary import GroupKey, GroupSummary
from reliamq.ui.formats import sum_if_known
from reliamq.ui.system.inventory import LOCAL, KnownService
from reliamq.ui.system.losses import find_losses
from reliamq.ui.system.results import NO_SENT_ROWS, DataLoss, GroupFlow, ServiceProblem, ServiceView, SystemView
from reliamq.ui.system.verification import NOT_CHECKED, SendingService

__all__ = ["assemble", "focus_on", "list_system_ages"]


@dataclass(frozen=True, slots=True)
class _Group:
    """A group, the service that runs it, and the service whose dashboard has read its figures."""

    figures: GroupSummary
    owner: str | None
    reporter: KnownService | None


def assemble(services: Sequence[KnownService]) -> SystemView:
    publishers = [SendingService(service) for service in services]
    losses = find_losses(publishers)
    groups = list(_list_groups(services))
    flows = list(_build_flows(groups, publishers, losses))

    owners = {key: service.name for service in services for key in service.groups}
    problems: list[ServiceProblem] = []
    views = []
    for publisher in publishers:
        its_problems = _list_problems(publisher.service, groups, owners)
        problems += its_problems
        views.append(_describe_service(publisher, its_problems, flows, losses))

    return SystemView(
        losses,
        sorted(problems, key=lambda problem: (rank(problem.level), problem.service)),
        sorted(views, key=lambda view: (rank(view.level), view.name)),
        sorted(flows, key=lambda flow: (flow.is_idle, rank(flow.level), flow.topic, flow.group)),
    )


def _list_problems(
    service: KnownService, groups: Sequence[_Group], owners: Mapping[GroupKey, str]
) -> list[ServiceProblem]:
    if service.summary is None:
        problems = [assess_unreadable(service.error, service.processes, has_dashboard=bool(service.url))]
    else:
        reported = [group.figures for group in groups if group.reporter is service]
        problems = list(assess_service(service.summary, reported, owners))
    return [ServiceProblem(each.level, service.name, each.text, each.step, _link(service, each)) for each in problems]


def _link(service: KnownService, problem: Diagnosis) -> str | None:
    """Return the page of a service's dashboard for the next step."""
    if problem.group is not None:
        return service.link("group", topic=problem.group[0], group=problem.group[1])

    links = {
        "unreadable": service.link(),
        "read-errors": service.link(),
        "partly-reconciled": service.link("reconciliation"),
        **dict.fromkeys(STATES, service.link("reconciliation", state=problem.code)),
        "dead-letters": service.link("failures"),
        "parked": service.link("failures", place="parked"),
    }
    return links.get(problem.code)


def list_system_ages(services: Sequence[KnownService]) -> Iterator[Age]:
    """Yield the ages of all services. A group appears once more for each service that has measured it."""
    yield from (group_age(group.figures) for group in _list_groups(services) if group.figures.group)

    for service in services:
        summary = service.summary
        yield outbox_age(f"the outbox of service '{service.name}'", summary.outbox_oldest_seconds if summary else None)
        if summary is not None:
            measured = [group for group in summary.groups if group.is_age_estimated or group.oldest_seconds]
            yield from map(group_age, measured)
            yield from (Age(f"{subject} in service '{service.name}'", doubt=doubt) for subject, doubt in summary.gaps)


def focus_on(view: SystemView, name: str) -> SystemView:
    """Return the part that concerns one service and its neighbors. Raise HTTPException if it does not exist."""
    if all(service.name != name for service in view.services):
        raise HTTPException(404, "No such service is known now. The system page lists them all.")

    groups = [flow for flow in view.groups if name in (flow.service, *flow.publishers)]
    names = {name, *(other for flow in groups for other in (flow.service, *flow.publishers))}
    return SystemView(
        [loss for loss in view.losses if names.intersection(loss.services)],
        [problem for problem in view.problems if problem.service in names],
        [service for service in view.services if service.name in names],
        groups,
    )


def _list_groups(services: Sequence[KnownService]) -> Iterator[_Group]:
    """Take the figures from the group's service, or else from a publisher that declares the group."""
    foreign: dict[GroupKey, _Group] = {}
    for service in services:
        for group in service.summary.groups if service.summary else ():
            if group.is_own:
                yield _Group(group, service.name, service)
            elif group.lag is not None or group.is_undeclared:
                foreign[group.key] = _Group(group, None, service)
            else:
                foreign.setdefault(group.key, _Group(group, None, None))

    for service in services:
        for key in () if service.summary else service.groups:
            found = foreign.get(key, _Group(GroupSummary(*key), None, None))
            yield _Group(found.figures, service.name, found.reporter)

    owned = {key for service in services for key in service.groups}
    yield from (group for key, group in foreign.items() if key not in owned)

    consumed = {topic for topic, _ in (*owned, *foreign)}
    for topic in {topic for service in services for topic in service.topics} - consumed:
        yield _Group(GroupSummary(topic, ""), None, None)


def _build_flows(
    groups: Sequence[_Group], publishers: Sequence[SendingService], losses: Sequence[DataLoss]
) -> Iterator[GroupFlow]:
    by_topic = defaultdict[str, list[SendingService]](list)
    for publisher in publishers:
        for topic in publisher.topics:
            by_topic[topic].append(publisher)

    names = _publisher_names([publisher.service for publisher in publishers])
    covered = _covered_topics(publishers)
    outdated = {
        (duty.publisher, service)
        for loss in losses
        for service in loss.services
        for duty in loss.duties
        if duty.verdict.level == "unknown"
    }

    for group in groups:
        figures = group.figures
        verdicts = [
            NOT_CHECKED if (publisher.service.name, group.owner) in outdated else publisher.verdict_for([figures.key])
            for publisher in by_topic[figures.topic]
        ]
        default = NO_SENT_ROWS if figures.topic in covered else NOT_CHECKED
        verdict = min(verdicts, key=lambda each: rank(each.level), default=default)
        params = {"topic": figures.topic, "group": figures.group}
        yield GroupFlow(
            level=worst([group_level(figures), verdict.level]),
            publishers=names.get(figures.topic, []),
            topic=figures.topic,
            group=figures.group,
            service=group.owner,
            lag=figures.lag,
            oldest_seconds=figures.oldest_seconds,
            dead_letters=figures.dead_letters,
            verdict=verdict,
            url=group.reporter.link("group", **params) if group.reporter else None,
            dead_letters_url=group.reporter.link("failures", **params) if group.reporter else None,
        )


def _covered_topics(publishers: Sequence[SendingService]) -> set[str]:
    """Return the topics whose sent rows a current check would have found."""
    covered: set[str] = set()
    uncertain: set[str] = set()
    for publisher in publishers:
        service = publisher.service
        if publisher.status is not None and publisher.status.is_complete and not publisher.status.is_stale:
            covered |= service.presumed_topics
        elif service.summary is None or service.summary.is_reconciling:
            uncertain |= service.topics
    return covered - uncertain


def _publisher_names(services: Sequence[KnownService]) -> Mapping[str, list[str]]:
    """Services may share the declarations of all topics, so a publisher is presumed only if there is one candidate."""
    known = defaultdict[str, list[str]](list)
    presumed = defaultdict[str, list[str]](list)
    for service in services:
        for topic in service.sent_topics:
            known[topic].append(service.name)
        for topic in service.presumed_topics:
            presumed[topic].append(service.name)
    return {topic: names for topic, names in presumed.items() if len(names) == 1} | known


def _describe_service(
    publisher: SendingService,
    problems: Sequence[ServiceProblem],
    flows: Sequence[GroupFlow],
    losses: Sequence[DataLoss],
) -> ServiceView:
    service = publisher.service
    summary = service.summary
    own = [flow for flow in flows if flow.service == service.name]

    levels: list[Level] = [problem.level for problem in problems]
    if summary is not None:
        levels += [flow.level for flow in own if flow.level != "unknown"]
        levels += ["critical" for loss in losses if loss.is_open and service.name in loss.services]

    verdict = publisher.verdict()
    if verdict.level == "ok" and any(duty.publisher == service.name for loss in losses for duty in loss.duties):
        verdict = NOT_CHECKED

    return ServiceView(
        level=worst(levels),
        name=service.name,
        url=service.link(),
        is_local=service.url == LOCAL,
        is_readable=summary is not None,
        processes=service.processes,
        lag=sum_if_known([flow.lag for flow in own]) if summary else None,
        dead_letters=sum_if_known([flow.dead_letters for flow in own]) if summary else None,
        outbox_oldest_seconds=summary.outbox_oldest_seconds if summary else None,
        verdict=verdict,
        verified_until=publisher.status.verified_until if publisher.status else None,
    )
