"""A base class that assembles a backend from the functions that open its components."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from copy import copy
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any

from reliamq.parts.settings import NetworkSettings
from reliamq.runtime.text import describe_duration
from reliamq.spi import ConfigurationError, DeadLetters, Foreign, Publisher, StatusReader, Storage, Subscription

__all__ = ["NetworkBackend", "check_lease"]


@dataclass(eq=False, repr=False)
class NetworkBackend[Settings: NetworkSettings]:
    """A `reliamq.spi.Backend` for a networked broker. A subclass adds `name` and `capabilities`.

    Each function is called with `settings`. `open_subscription` is also passed the topic, the group and the lease.
    After `with_foreign`, `open_subscription` and `open_publisher` are also passed the keyword argument `foreign`.
    """

    settings: Settings
    open_storage: Callable[[Settings], AbstractAsyncContextManager[Storage]]
    open_publisher: Callable[..., AbstractAsyncContextManager[Publisher]]
    open_subscription: Callable[..., AbstractAsyncContextManager[Subscription]]
    open_dead_letters: Callable[[Settings], AbstractAsyncContextManager[DeadLetters]]
    open_status: Callable[[Settings], AbstractAsyncContextManager[StatusReader]]

    def __post_init__(self) -> None:
        self.url = self.settings.url

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.url}>"

    def with_foreign(self, topics: Mapping[str, Foreign]) -> Any:
        """Return a copy that supports these external topics; see `reliamq.spi.JoinsForeign.with_foreign`."""
        joined = copy(self)
        joined.open_publisher = partial(self.open_publisher, foreign=topics)
        joined.open_subscription = partial(self.open_subscription, foreign=topics)
        return joined

    def storage(self) -> AbstractAsyncContextManager[Storage]:
        """Open the storage, which declares and audits topics; see `reliamq.spi.Backend.storage`."""
        return self.open_storage(self.settings)

    def publisher(self) -> AbstractAsyncContextManager[Publisher]:
        """Open a publisher; see `reliamq.spi.Backend.publisher`."""
        return self.open_publisher(self.settings)

    def subscription(self, topic: str, group: str, *, lease: timedelta) -> AbstractAsyncContextManager[Subscription]:
        """Join a declared group as a new consumer; see `reliamq.spi.Backend.subscription`.

        Raises:
            ConfigurationError: The lease is not positive.
        """
        check_lease(topic, group, lease)
        return self.open_subscription(self.settings, topic, group, lease)

    def dead_letters(self) -> AbstractAsyncContextManager[DeadLetters]:
        """Open the dead-letter queue of all topics; see `reliamq.spi.Backend.dead_letters`."""
        return self.open_dead_letters(self.settings)

    def status(self) -> AbstractAsyncContextManager[StatusReader]:
        """Open a reader of consumer lag; see `reliamq.spi.TellsStatus.status`."""
        return self.open_status(self.settings)


def check_lease(topic: str, group: str, lease: timedelta) -> None:
    """Raise ConfigurationError if the lease of a subscription is not positive."""
    if lease <= timedelta():
        raise ConfigurationError(
            f"group '{group}' on '{topic}': the lease must be greater than zero, not {describe_duration(lease)}"
        )
