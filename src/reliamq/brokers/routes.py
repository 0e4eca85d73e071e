"""Maps topics to named brokers. Nothing is published to a broker or consumed from it before its audit passes (S3)."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from typing import Any

from reliamq.brokers.connection import BackgroundConnection
from reliamq.settings import Settings
from reliamq.settings.brokers import DEFAULT_BROKER
from reliamq.spi import Backend, ConfigurationError, TopicSpec, return_topic
from reliamq.topics import Topic

__all__ = ["Broker", "DurabilityCheck", "Routes", "check_broker_names", "describe_unknown_topic"]


RETURN_TOPIC_PREFIX = return_topic("")


class DurabilityCheck:
    """Runs a broker's audit until it has passed once.

    Args:
        verify: Declares the topics, and raises if the broker is not durable enough.

    Attributes:
        passed_at: When the audit passed, on the monotonic clock, or None.
    """

    def __init__(self, verify: Callable[[], Awaitable[None]]) -> None:
        self._verify = verify
        self.reset()

    def reset(self) -> None:
        """Require a new audit before the next use, because the application starts again."""
        self.passed_at: float | None = None
        self._lock = asyncio.Lock()

    async def ensure(self) -> None:
        """Audit the broker, unless it has already passed."""
        async with self._lock:
            if self.passed_at is None:
                await self._verify()
                self.passed_at = time.monotonic()


@dataclass(frozen=True, slots=True)
class Broker:
    """A backend with its name in the setting `brokers`. Without that setting, the name is empty."""

    name: str
    backend: Backend
    durability_check: DurabilityCheck

    def __str__(self) -> str:
        return f"broker '{self.name}'" if self.name else "the broker"

    def connection[T](self, connect: Callable[[], AbstractAsyncContextManager[T]]) -> BackgroundConnection[T]:
        """Return a connection that opens as soon as this broker is available."""
        return BackgroundConnection(str(self), self.backend, connect)

    def audited_connection[T](self, connect: Callable[[], AbstractAsyncContextManager[T]]) -> BackgroundConnection[T]:
        """Return a connection that opens as soon as this broker is available and has passed its audit."""

        @asynccontextmanager
        async def audit_and_connect() -> AsyncIterator[T]:
            await self.durability_check.ensure()
            async with connect() as client:
                yield client

        return self.connection(audit_and_connect)


@dataclass(frozen=True, slots=True)
class Routes:
    """The routing table from topics to brokers.

    Attributes:
        brokers: All brokers in the settings, by name.
        topics: The application's topics, by name.
    """

    brokers: Mapping[str, Broker]
    topics: Mapping[str, Topic[Any]]

    def find(self, topic: str) -> Broker | None:
        """Return the broker of a topic or of its return topic, or None if the topic is unknown."""
        known = self.topics.get(topic) or self.topics.get(topic.removeprefix(RETURN_TOPIC_PREFIX))
        return None if known is None else self.brokers.get(known.broker or DEFAULT_BROKER)

    def require(self, topic: str) -> Broker:
        """Return the broker of a topic. Raises ConfigurationError if the topic is unknown."""
        broker = self.find(topic)
        if broker is None:
            raise ConfigurationError(describe_unknown_topic(topic))
        return broker

    def in_use(self) -> Sequence[Broker]:
        """Return the brokers that have topics of the application, or all brokers if it has no topics."""
        names = {topic.broker or DEFAULT_BROKER for topic in self.topics.values()}
        return [broker for broker in self.brokers.values() if broker.name in names or not names]

    def specs_of(self, broker: Broker, specs: Iterable[TopicSpec]) -> Sequence[TopicSpec]:
        """Return the specs of the topics that belong to a broker."""
        return [spec for spec in specs if self.require(spec.name) is broker]


def describe_unknown_topic(topic: str) -> str:
    """Return the error message for a topic that cannot be routed."""
    return (
        f"the application has several brokers and no topic '{topic}', so it cannot choose a broker; "
        "use an application that has the topic"
    )


def check_broker_names(topics: Iterable[Topic[Any]], settings: Settings) -> None:
    """Raise ConfigurationError if the broker of a topic is not in the settings."""
    names = settings.broker_urls
    configured = f"there are {', '.join(names)}" if names else "there are none"

    for topic in topics:
        if topic.broker is not None and topic.broker not in names:
            raise ConfigurationError(
                f"topic '{topic.name}': there is no broker '{topic.broker}' in the setting 'brokers'; {configured}. "
                "Correct the name, or add its URL under [brokers] in reliamq.toml or as RELIAMQ_BROKERS__<NAME>"
            )
        if topic.broker is None and names and DEFAULT_BROKER not in names:
            raise ConfigurationError(
                f"topic '{topic.name}' names no broker, and the setting 'broker' is missing; set it, or give the topic "
                f"broker=…; {configured}"
            )
