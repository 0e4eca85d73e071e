"""Decides which services exist, from their summaries and from the registrations on the broker."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from reliamq.deployment.registry.processes import RegisteredService
from reliamq.monitoring.summary import GroupKey, ProcessSummary, ServiceSummary
from reliamq.ui.system.peers import Peer
from reliamq.ui.system.registry import summarize_processes
from reliamq.ui.text import page_link

__all__ = ["LOCAL", "KnownService", "list_services"]

LOCAL = "."
"""The URL of this dashboard."""


@dataclass(slots=True)
class KnownService:
    """A service and its place in the system.

    Attributes:
        name: A name that no other service has.
        url: Its dashboard, or empty.
        summary: Its current state, or None if there is an `error`.
        topics: The topics that it declares.
        groups: The groups that it runs.
        sent_topics: The topics that its outbox is known to have sent.
        last_summary: Its last known state, also if there is an `error`.
        aliases: The names under which services list it.
        findable_groups: The groups that its reconciliation knows, from the broker or from a database that it reads.
    """

    name: str
    url: str = ""
    summary: ServiceSummary | None = None
    error: str = ""
    processes: list[ProcessSummary] | None = None
    topics: set[str] = field(default_factory=set)
    groups: set[GroupKey] = field(default_factory=set)
    sent_topics: set[str] = field(default_factory=set)
    last_summary: ServiceSummary | None = None
    aliases: set[str] = field(default_factory=set)
    findable_groups: set[GroupKey] = field(default_factory=set)

    @property
    def presumed_topics(self) -> set[str]:
        """The topics that it declares without consuming them, and so probably publishes."""
        return self.topics - {topic for topic, _ in self.groups}

    def link(self, page: str = "", **params: str) -> str | None:
        """Return the URL of a page of its dashboard."""
        return f"{self.url}/{page_link(page, **params)}" if self.url else None


def list_services(
    own: ServiceSummary, peers: Sequence[Peer], registered: Sequence[RegisteredService]
) -> list[KnownService]:
    """Return each service once, although it may be listed under several names and URLs. This one comes first."""
    distinct: list[Peer] = []
    for peer in [Peer(own.name, LOCAL, own, ""), *sorted(peers, key=lambda peer: (bool(peer.error), not peer.url))]:
        if not any(_is_same(peer, other) for other in distinct):
            distinct.append(peer)

    services: dict[str, KnownService] = {}
    for peer in distinct:
        name = peer.summary.name if peer.summary and peer.summary.name not in services else peer.name
        if name in services:
            name = f"{name} ({len(services) + 1})"
        services[name] = _from_peer(name, peer)
        services[name].aliases = {other.name for other in peers if _is_same(other, peer)}

    _add_registered(services, registered)
    for service in services.values():
        if service.last_summary is not None:
            service.findable_groups = _findable_groups(service.last_summary, services.values())
    return list(services.values())


def _add_registered(services: dict[str, KnownService], registered: Sequence[RegisteredService]) -> None:
    """Add what the broker knows of unreadable services. Each one that is added can connect further ones."""
    remaining = sorted(registered, key=lambda entry: (entry.name not in services, not entry.is_live))
    while True:
        known = list(services.values())
        entry = next((each for each in remaining if each.name in services or _is_connected(each, known)), None)
        if entry is None:
            return

        remaining.remove(entry)
        error = f"its dashboard is not known here under this name; set services.{entry.name}.url"
        service = services.setdefault(entry.name, KnownService(entry.name, error=error))
        if service.summary is None:
            _add_registration(service, entry)


def _findable_groups(summary: ServiceSummary, services: Iterable[KnownService]) -> set[GroupKey]:
    groups = {group.key for group in summary.groups}
    listed = {name for name, _ in summary.peers}
    for other in services:
        database_id = other.last_summary and other.last_summary.database_id
        if other.name in listed or other.aliases & listed or (database_id and database_id == summary.database_id):
            groups |= other.groups
    return groups


def _is_same(peer: Peer, other: Peer) -> bool:
    if peer.summary is None or other.summary is None:
        names = (other.name, other.summary.name) if other.summary else (other.name,)
        return peer.name in names or (bool(peer.url) and peer.url == other.url)

    if peer.summary.name != other.summary.name:
        return False
    if peer.summary.database_id and other.summary.database_id:
        return peer.summary.database_id == other.summary.database_id
    return peer.summary.topics == other.summary.topics and _group_keys(peer.summary) == _group_keys(other.summary)


def _group_keys(summary: ServiceSummary) -> set[GroupKey]:
    return {group.key for group in summary.own_groups}


def _from_peer(name: str, peer: Peer) -> KnownService:
    service = KnownService(name, peer.url, error=peer.error, last_summary=peer.summary)
    if (summary := peer.summary) is None:
        return service

    service.topics = set(summary.topics)
    service.groups = _group_keys(summary)
    service.sent_topics = set(summary.verification.topics if summary.verification else ())
    if not peer.error:
        service.summary = summary
        service.processes = summary.processes
    return service


def _is_connected(entry: RegisteredService, services: Sequence[KnownService]) -> bool:
    """Return False for another system on the same broker, and for a service that was renamed or retired."""
    if entry.is_live:
        return any(not service.topics.isdisjoint(entry.topics) for service in services)

    published = set(entry.topics).difference(topic for topic, _ in entry.groups)
    without_successor = published.difference(*(service.sent_topics | service.presumed_topics for service in services))
    if any(topic in without_successor for service in services for topic, _ in service.groups):
        return True

    existing = {group.key for service in services if service.summary for group in service.summary.groups}
    return not existing.difference(*(service.groups for service in services)).isdisjoint(entry.groups)


def _add_registration(service: KnownService, entry: RegisteredService) -> None:
    service.topics.update(entry.topics)
    service.groups.update(entry.groups)
    service.processes = [*(service.processes or ()), *summarize_processes(entry)]
