"""Finds the brokers that an application has left without a migration."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence

from reliamq.brokers.groups import Unavailable, list_groups
from reliamq.brokers.single import SingleBroker
from reliamq.deployment.migration.drained import is_drained
from reliamq.deployment.registry.entries import Phase
from reliamq.deployment.registry.sessions import read_current_snapshot
from reliamq.deployment.registry.snapshot import Snapshot
from reliamq.deployment.state.changes import FormerBroker
from reliamq.deployment.state.layout import ConfiguredBroker, Layout
from reliamq.group_catalog.observation import identify, is_same_broker
from reliamq.parts._finding_codes import Code, with_code
from reliamq.runtime.errors import summarize_error
from reliamq.settings import masked
from reliamq.spi import Backend, BrokerUnavailable, ConfigurationError, Finding, KeepsMetadata, Severity
from reliamq.stores import Databases
from reliamq.stores.progress_table.deployment_state import DeploymentState, TopicRecord

__all__ = ["describe_former_brokers", "find_former_brokers", "find_former_brokers_of", "read_routes"]

logger = logging.getLogger("reliamq.deployment")


async def find_former_brokers(layout: Layout, state: DeploymentState) -> Sequence[FormerBroker]:
    """Return the former brokers of all topics. Raises BrokerUnavailable or TimeoutError if that cannot be decided."""
    found = await asyncio.gather(*(find_former_brokers_of(broker, state) for broker in layout.brokers))
    return [former for brokers in found for former in brokers]


async def find_former_brokers_of(broker: ConfiguredBroker, state: DeploymentState) -> Sequence[FormerBroker]:
    """Do what `find_former_brokers` does, for one broker. It connects only if a remembered URL is not configured."""
    topics = {
        spec.name: state.topics[spec.name]
        for spec in broker.specs
        if spec.foreign is None and spec.name in state.topics
    }
    configured = {masked(member.url) for member in broker.members}
    candidates: dict[str, dict[str, list[str]]] = {}  # the URLs by identity and topic

    for name, topic in topics.items():
        for identity, urls in topic.brokers.items():
            if configured.isdisjoint(urls):
                candidates.setdefault(identity, {})[name] = urls
    if not candidates:
        return []

    current = [(await _identify_if_used(member, topics), masked(member.url)) for member in broker.members]
    # Until its next cutover, only the previous broker's route says what an earlier migration has drained
    snapshots = [await read_routes(member) for member in broker.members]

    former = []
    for identity, by_topic in candidates.items():
        urls = next(iter(by_topic.values()))
        if not any(is_same_broker(identity, urls, *known) for known in current):
            drained = all(is_drained(snapshots, identity, name) for name in by_topic)
            routes = [snapshots[0].route_of(name) for name in by_topic] if len(snapshots) == 1 else []
            is_active = any(route is not None and route.phase == Phase.CLOSED for route in routes)
            former.append(FormerBroker(identity, urls[-1], sorted(by_topic), drained, is_active))
    return former


async def _identify_if_used(backend: Backend, topics: Mapping[str, TopicRecord]) -> str:
    """Return a broker's identity, or nothing for an unused broker, on which reading it would create one."""
    listings = await list_groups(SingleBroker(backend), topics)
    for listing in listings.values():
        if isinstance(listing, Unavailable):
            raise BrokerUnavailable(backend.url, str(listing.incomplete_reason))

    has_had_groups = any(group.brokers for topic in topics.values() for group in topic.groups.values())
    is_empty = not any(listing.names or listing.incomplete_reason for listing in listings.values())
    return "" if has_had_groups and is_empty else await identify(backend)


async def read_routes(backend: Backend) -> Snapshot:
    """Return a broker's metadata, which is empty if the backend has none or the user may not read it."""
    if isinstance(backend, KeepsMetadata):
        try:
            return await read_current_snapshot(backend)
        except ConfigurationError as error:  # a user without this permission has not migrated either
            logger.debug("cannot read the metadata of %s: %s", backend.url, summarize_error(error))
    return Snapshot(0.0)


async def describe_former_brokers(
    layout: Layout, databases: Databases, former: Sequence[FormerBroker]
) -> Sequence[Finding]:
    """Report the brokers that are not drained. A process of another environment is not advised to drain them."""
    from reliamq.deployment.relays.queries import find_unrelated_broker  # it loads SQLAlchemy

    findings = [_describe(broker) for broker in former if broker.is_abandoned]
    if findings and (unrelated := await find_unrelated_broker(layout.app, databases)):
        return [unrelated]
    return findings


def _describe(broker: FormerBroker) -> Finding:
    finding = Finding(
        Severity.RISKS,
        f"former broker {broker.url}",
        "its state",
        "unknown",
        "drained",
        f"The application has changed its broker without a migration. Pending messages, retries and dead letters of "
        f"{', '.join(map(repr, broker.topics))} may remain on the former one, and other services may still use it.",
        "Set previous_broker to its URL until 'reliamq status' says that it can be removed; if it is gone for good, "
        "or this database is a copy from another environment, run 'reliamq forget-broker MODULE:APP'",
        problem="it may still hold messages",
    )
    return with_code(finding, Code.FORMER_BROKER)
