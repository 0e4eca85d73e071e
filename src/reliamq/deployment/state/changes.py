"""Computes how the deployment state changes. Nothing here does I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from datetime import timedelta

from reliamq.brokers.verification import required_durability
from reliamq.deployment.state.layout import ConfiguredBroker
from reliamq.group_catalog.observation import BY_URL, Observation, is_same_broker
from reliamq.settings import Settings
from reliamq.spi import TopicSpec
from reliamq.stores.progress_table.deployment_state import AppRecord, DeploymentState, GroupRecord, TopicRecord
from reliamq.topics.groups import GroupKey

__all__ = [
    "FormerBroker",
    "drop_brokers",
    "drop_groups",
    "recognize",
    "record_broker",
    "record_deleted",
    "record_moved",
    "record_workers",
    "remembered_specs",
]

MAX_URLS = 5
MAX_APPS = 10
MISSING_SECONDS = 86_400.0
"""For this long, a deleted group is kept in case a command confirms that it was deleted on purpose."""


@dataclass(frozen=True, slots=True)
class FormerBroker:
    """A broker that had some of the application's topics, and is no longer configured for them.

    Attributes:
        identity: Its identity.
        url: Its last URL, without secrets.
        topics: Those topics.
        is_drained: Whether nothing of them is left on it, as a migration has recorded or its own file shows.
        is_active: Whether a migration has put some of them there, so that it is the settings that are outdated.
        is_empty_but_used: Whether it would be drained, but still has the registration of a process.
    """

    identity: str
    url: str
    topics: Sequence[str]
    is_drained: bool
    is_active: bool
    is_empty_but_used: bool = False

    @property
    def is_abandoned(self) -> bool:
        return not self.is_drained and not self.is_active


def recognize(state: DeploymentState, seen: Observation) -> Observation:
    """Give a broker whose identity could not be read the one that was last seen at its URL."""
    if seen.identity.startswith(BY_URL):
        for topic in state.topics.values():
            for identity, urls in topic.brokers.items():
                if seen.url in urls and identity != seen.identity:
                    return replace(seen, identity=identity, is_assumed=True)
    return seen


def remembered_specs(state: DeploymentState, broker: ConfiguredBroker, settings: Settings) -> Sequence[TopicSpec]:
    """Return the topics that a broker has had, without groups."""
    durability = required_durability(broker.backend, settings)
    return [
        TopicSpec(
            name,
            durability=durability,
            retention=timedelta(seconds=topic.options["retention"]),
            max_message_bytes=topic.options["max_message_bytes"],
            keyed=topic.options["keyed"],
            partitions=topic.options["partitions"],
        )
        for name, topic in state.topics.items()
        if topic.options and topic.broker_name == broker.name and not topic.is_external
    ]


def record_broker(
    state: DeploymentState, broker: ConfiguredBroker, observations: Sequence[Observation], now: float
) -> None:
    """Add the topics and groups that the application declares on a broker, and those that exist there."""
    for spec in broker.specs:
        topic = state.topics.setdefault(spec.name, TopicRecord(now))
        topic.broker_name = broker.name
        topic.is_external = spec.foreign is not None
        topic.options = {
            "retention": spec.retention.total_seconds(),
            "max_message_bytes": spec.max_message_bytes,
            "keyed": spec.keyed,
            "partitions": spec.partitions,
        }

        _record_own_groups(topic, spec, observations, now)
        if not topic.is_external:
            for seen in observations:
                _record_broker(topic, seen, {other.identity for other in observations})
                _record_listing(topic, seen.listings[spec.name].names, seen.identity, now)


def _record_own_groups(topic: TopicRecord, spec: TopicSpec, observations: Sequence[Observation], now: float) -> None:
    for declared in spec.groups:
        if observations and all(seen.lacks(spec.name, declared.name) for seen in observations):
            continue  # it was deleted after this process declared it

        group = topic.groups.setdefault(declared.name, GroupRecord(now))
        if not group.is_own:
            group.is_own = True
            group.start = declared.start


def _record_broker(topic: TopicRecord, seen: Observation, configured: Collection[str]) -> None:
    for identity, urls in list(topic.brokers.items()):
        is_certain = seen.url in urls or identity.startswith(BY_URL)
        if identity not in configured and is_certain and is_same_broker(identity, urls, seen.identity, seen.url):
            del topic.brokers[identity]

    urls = topic.brokers.get(seen.identity, [])
    if seen.url not in urls:
        topic.brokers[seen.identity] = [*urls, seen.url][-MAX_URLS:]


def _record_listing(topic: TopicRecord, names: Collection[str], identity: str, now: float) -> None:
    for name in names:
        group = topic.groups.setdefault(name, GroupRecord(now))
        group.brokers = sorted({identity, *(known for known in group.brokers if known in topic.brokers)})
        if group.missing_since is not None:  # this is a new group with the same name
            group.missing_since = None
            group.since = now


def record_deleted(state: DeploymentState, groups: Iterable[GroupKey], now: float) -> None:
    """Keep groups from being declared on another broker."""
    for key in groups:
        if (group := state.find_group(*key)) is None:
            continue

        group.brokers = []
        group.missing_since = group.missing_since or now
        if now - group.missing_since > MISSING_SECONDS:
            drop_groups(state, [key])


def record_moved(state: DeploymentState, groups: Iterable[GroupKey]) -> None:
    """Record that another service runs these groups now."""
    for key in groups:
        if (group := state.find_group(*key)) is not None:
            group.is_own = False


def record_workers(state: DeploymentState, app_record: AppRecord | None, running: Iterable[GroupKey]) -> None:
    """Record the version of a worker in place of the previous version of its application."""
    for key in running:
        if (group := state.find_group(*key)) is not None:
            group.has_run = True

    if app_record is not None and app_record not in state.apps:
        others = [other for other in state.apps if set(app_record.groups).isdisjoint(other.groups)]
        state.apps = [*others, deepcopy(app_record)][-MAX_APPS:]


def drop_groups(state: DeploymentState, groups: Iterable[GroupKey]) -> None:
    for topic, name in groups:
        if topic in state.topics:
            state.topics[topic].groups.pop(name, None)

        for app_record in state.apps:
            if topic in app_record.sagas.get(name, ()):
                app_record.sagas[name].remove(topic)


def drop_brokers(state: DeploymentState, brokers: Iterable[FormerBroker]) -> None:
    """Forget brokers. Their groups keep the identity, and are therefore still declared on a broker that lacks them."""
    for broker in brokers:
        for topic in broker.topics:
            state.topics[topic].brokers.pop(broker.identity, None)
