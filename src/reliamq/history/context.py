"""What history and reconciliation need from an application. `HistoryExtension.snapshot` builds it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Any

from reliamq.brokers import Brokers
from reliamq.handlers import Handler
from reliamq.settings import Settings
from reliamq.spi import Backend, Confirmation, Message, TopicSpec
from reliamq.stores import Databases
from reliamq.topics import Topic

__all__ = ["HistoryContext"]


@dataclass(frozen=True, slots=True)
class HistoryContext:
    """The parts of an application. Creating it opens no connection.

    Attributes:
        settings: The application's settings.
        backend: Its backend.
        brokers: Its brokers.
        specs: What the brokers have for its topics.
        topics: Its topics, by name.
        handlers: Its handlers.
        databases: Returns a new `Databases`, to use with `async with`.
        opened: Returns a context manager in which the application is open. It changes nothing if it is open already.
        publish: Publishes a message while the application is open.
    """

    settings: Settings
    backend: Backend
    brokers: Brokers
    specs: Sequence[TopicSpec]
    topics: Mapping[str, Topic[Any]]
    handlers: Sequence[Handler]
    databases: Callable[[], Databases]
    opened: Callable[[], AbstractAsyncContextManager[object]]
    publish: Callable[[Message], Awaitable[Confirmation]]

    def is_external(self, topic: str) -> bool:
        """Return whether the application defines a topic as external, so that its consumers may be other programs."""
        return topic in self.topics and self.topics[topic].foreign is not None

    def spec_of(self, topic: str) -> TopicSpec | None:
        """Return the specification of a topic, or None if the application does not have the topic."""
        return next((spec for spec in self.specs if spec.name == topic), None)
