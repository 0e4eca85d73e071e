"""The interface to an application's brokers, whether there is one or several."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from datetime import timedelta
from typing import Protocol

import anyio

from reliamq.brokers.status import BrokerStatus
from reliamq.spi import Backend, Confirmation, Message, Publisher, TopicSpec

__all__ = ["Brokers", "OpenPublisher", "TopicPublisher"]

OpenPublisher = Callable[[Backend], AbstractAsyncContextManager[Publisher]]
"""Opens the publisher of one backend, with the application's extensions, listeners and tracing around it."""


class TopicPublisher(Protocol):
    """The publisher behind `Topic.publish`."""

    def publish(self, message: Message, *, deadline: timedelta) -> Awaitable[Confirmation]:
        """See `reliamq.publishing.ConfirmingPublisher.publish`."""


class Brokers(Protocol):
    """The brokers of an application. `reliamq.brokers.brokers_of` returns them for `app.backend`."""

    def backend_for(self, topic: str) -> Backend:
        """Return the backend of a topic's broker. For an unknown topic, return `app.backend`."""

    def backends(self) -> Sequence[Backend]:
        """Return the backend of each broker in use."""

    def split(self, specs: Sequence[TopicSpec]) -> Mapping[str | None, tuple[Backend, Sequence[TopicSpec]]]:
        """Return the backend and the topics of each broker in use, by broker name. A single broker's name is None."""

    def open_relay_publisher(self, connect: OpenPublisher, stop: anyio.Event) -> AbstractAsyncContextManager[Publisher]:
        """Open the publisher for a relay. This waits for a single broker until `stop` is set."""

    def open_status(
        self, specs: Sequence[TopicSpec]
    ) -> AbstractAsyncContextManager[Callable[[], Awaitable[BrokerStatus]]]:
        """Yield a function that reads the status of all groups.

        The function raises the error of a single broker, and must not be called again after that. The errors of several
        brokers are returned in the status.
        """
