"""Says which broker has which topic."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from reliamq.brokers.broker import Broker
from reliamq.settings import Settings
from reliamq.settings.brokers import DEFAULT_BROKER
from reliamq.spi import ConfigurationError, TopicSpec, return_topic
from reliamq.topics import Topic

__all__ = ["Routes", "check_names", "unknown_topic"]

_RETURNING = return_topic("")


@dataclass(frozen=True, slots=True)
class Routes:
    """Finds the broker of a topic.  brokers: all in the settings, by name.  topics: the application's, by name."""

    brokers: Mapping[str, Broker]
    topics: Mapping[str, Topic[Any]]

    def find(self, topic: str) -> Broker | None:
        """Return the broker of a topic or of a return topic; None: the application does not have the topic."""
        known = self.topics.get(topic) or self.topics.get(topic.removeprefix(_RETURNING))
        return None if known is None else self.brokers.get(known.broker or DEFAULT_BROKER)

    def of(self, topic: str) -> Broker:
        """Return the broker of a topic.  Raises ConfigurationError if the application does not have the topic."""
        if (broker := self.find(topic)) is None:
            raise ConfigurationError(unknown_topic(topic))
        return broker

    def in_use(self) -> Sequence[Broker]:
        """Return the brokers that have topics of the application, or all brokers if it has no topics."""
        names = {topic.broker or DEFAULT_BROKER for topic in self.topics.values()}
        return [broker for broker in self.brokers.values() if broker.name in names or not names]

    def specs_of(self, broker: Broker, specs: Iterable[TopicSpec]) -> Sequence[TopicSpec]:
        """Return the specs of the topics that belong to a broker."""
        return [spec for spec in specs if self.of(spec.name) is broker]


def unknown_topic(topic: str) -> str:
    """Return the sentence that says why no broker is chosen for a topic."""
    return (
        f"the application has several brokers and no topic '{topic}', so it does not know which broker is meant; "
        "use an application that has the topic"
    )


def check_names(topics: Iterable[Topic[Any]], settings: Settings) -> None:
    """Raise ConfigurationError if the broker of a topic is not in the settings."""
    names = settings.broker_urls
    there = f"there are {', '.join(names)}" if names else "there are none"
    for topic in topics:
        if topic.broker is not None and topic.broker not in names:
            raise ConfigurationError(
                f"topic '{topic.name}': there is no broker '{topic.broker}' in the setting 'brokers'; {there}. Correct "
                "the name, or add its URL under [brokers] in reliamq.toml or as RELIAMQ_BROKERS__<NAME>"
            )
        if topic.broker is None and names and DEFAULT_BROKER not in names:
            raise ConfigurationError(
                f"topic '{topic.name}' names no broker, and the setting 'broker' is missing; set it, or give the topic "
                f"broker=…; {there}"
            )
