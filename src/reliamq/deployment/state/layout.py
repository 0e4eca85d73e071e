"""The application's current declarations, arranged by broker."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from reliamq.brokers import brokers_of
from reliamq.brokers.composite import members_of
from reliamq.extensions import AppContext
from reliamq.settings.brokers import DEFAULT_BROKER
from reliamq.spi import Backend, ListsGroups, TopicSpec, return_topic
from reliamq.stores.progress_table.deployment_state import AppRecord
from reliamq.topics.groups import SAGA_PREFIX

__all__ = ["ConfiguredBroker", "Layout"]


@dataclass(frozen=True, slots=True)
class ConfiguredBroker:
    """One entry of the settings `broker` and `brokers`.

    Attributes:
        name: Its name in `brokers`, or None for the default broker.
        backend: Its backend, which stands for two brokers during a migration.
        specs: The application's topics on it, without return topics.
    """

    name: str | None
    backend: Backend
    specs: Sequence[TopicSpec]

    @property
    def members(self) -> Sequence[Backend]:
        return members_of(self.backend)


class Layout:
    """The declarations of an application at one moment. Creating it does not connect.

    Attributes:
        app: The application.
        brokers: Its brokers, except those that keep nothing across a restart or cannot list their groups.
        specs: What the brokers must have, by topic, including return topics.
        handled: The topic and the name of each group that has handlers.
        declared: Also those in a topic's `groups=`.
    """

    def __init__(self, app: AppContext) -> None:
        all_specs = app.get_specs()
        return_topics = {return_topic(spec.name) for spec in all_specs if spec.foreign is not None}

        self.app = app
        self.specs = {spec.name: spec for spec in all_specs}
        self.handled = {(handler.topic.name, handler.group) for handler in app.get_handlers()}
        self.declared = {(spec.name, group.name) for spec in all_specs for group in spec.groups}
        self.brokers: list[ConfiguredBroker] = []

        for name, (backend, specs) in brokers_of(app.get_backend()).split(all_specs).items():
            member = members_of(backend)[0]
            if member.capabilities.survives_restart and isinstance(member, ListsGroups):
                own_specs = [spec for spec in specs if spec.name not in return_topics]
                self.brokers.append(ConfiguredBroker(None if name == DEFAULT_BROKER else name, backend, own_specs))

    def backend_named(self, name: str | None) -> Backend | None:
        """Return the backend of a broker, or None if the application no longer uses it."""
        return next((broker.backend for broker in self.brokers if broker.name == name), None)

    def to_record(self) -> AppRecord:
        groups = sorted({group for _, group in self.handled})
        sagas = {
            name: sorted(topic for topic, group in self.handled if group == name)
            for name in groups
            if name.startswith(SAGA_PREFIX)
        }
        return AppRecord(self.app.get_settings().source, groups, sagas)
