"""The backend of an application with several brokers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any

from reliamq.backends import open_backend
from reliamq.brokers.broker import Broker, Shelter
from reliamq.brokers.connection import closing_all
from reliamq.brokers.dead_letters import open_dead_letters
from reliamq.brokers.durability import default_durability, required_on, verify_durability
from reliamq.brokers.relaying import Observed, open_sender
from reliamq.brokers.routes import Routes
from reliamq.brokers.storage import Storages
from reliamq.brokers.subscription import LateSubscription
from reliamq.settings import Settings, masked
from reliamq.spi import (
    Backend,
    Capabilities,
    DeadLetters,
    Foreign,
    JoinsForeign,
    Publisher,
    Storage,
    Subscription,
    TopicSpec,
)
from reliamq.topics import Topic

__all__ = ["Brokers", "backend_of", "each_backend"]


class Brokers:
    """A `reliamq.spi.Backend` that passes each topic on to the backend of its broker.

    Its parts open although a broker is away.  `name`, `url` and `capabilities` sum up the brokers in use; for
    anything about one topic, ask `backend_of`.
    """

    name: str
    url: str
    capabilities: Capabilities

    def __init__(self, routes: Routes) -> None:
        self.routes, in_use = routes, routes.in_use()
        self.name = "+".join(dict.fromkeys(one.backend.name for one in in_use))
        self.url = ", ".join(f"{masked(one.backend.url)} ({one.name})" for one in in_use)
        self.capabilities = _weakest([one.backend.capabilities for one in in_use])

    @classmethod
    def of(
        cls, settings: Settings, topics: Mapping[str, Topic[Any]], specs: Callable[[], Sequence[TopicSpec]]
    ) -> Brokers:
        """Make the backends of all brokers in the settings.  specs: returns what the brokers must have."""

        async def check(name: str) -> None:
            broker = routes.brokers[name]
            own = routes.specs_of(broker, specs())
            await verify_durability(broker.backend, own, required_on(broker.backend, settings), name=name)

        backends = {name: open_backend(url, settings.backends) for name, url in settings.broker_urls.items()}
        brokers = {name: Broker(name, one, Shelter(partial(check, name))) for name, one in backends.items()}
        routes = Routes(brokers, topics)
        return cls(routes)

    def with_foreign(self, topics: Mapping[str, Foreign]) -> Brokers:
        """Return brokers that know the topics of other programs; see `reliamq.spi.JoinsForeign.with_foreign`."""

        def joining(broker: Broker) -> Broker:
            own = {name: how for name, how in topics.items() if self.routes.of(name) is broker}
            if not own or not isinstance(broker.backend, JoinsForeign):
                return broker
            return replace(broker, backend=broker.backend.with_foreign(own))

        return Brokers(replace(self.routes, brokers={name: joining(one) for name, one in self.routes.brokers.items()}))

    def storage(self) -> AbstractAsyncContextManager[Storage]:
        """Open a storage that declares and audits each topic on its broker."""
        return nullcontext(Storages(self.routes))

    def publisher(self, observed: Observed = lambda sender, system: sender) -> AbstractAsyncContextManager[Publisher]:
        """Open a publisher for a relay, whose batches mix the topics of all brokers."""
        return open_sender(self.routes, observed)

    @asynccontextmanager
    async def subscription(self, topic: str, group: str, *, lease: timedelta) -> AsyncIterator[Subscription]:
        """Open a subscription that joins its group as soon as the topic's broker is there."""
        late = self.routes.of(topic).subscription(topic, group, lease)
        async with closing_all([late]):
            late.begin()
            yield LateSubscription(late, lease)

    def dead_letters(self) -> AbstractAsyncContextManager[DeadLetters]:
        """Open the dead letters of the application's topics, each on the broker of its topic."""
        return open_dead_letters(self.routes)


def backend_of(backend: Backend, topic: str) -> Backend:
    """Return the backend that has a topic.  With one broker, and for an unknown topic, that is `backend` itself."""
    broker = backend.routes.find(topic) if isinstance(backend, Brokers) else None
    return backend if broker is None else broker.backend


def each_backend(backend: Backend) -> Sequence[Backend]:
    """Return the backend of each broker that is in use."""
    return [one.backend for one in backend.routes.in_use()] if isinstance(backend, Brokers) else [backend]


def _weakest(each: Sequence[Capabilities]) -> Capabilities:
    """Return what all brokers can do.  One networked broker is enough to make waiting worthwhile."""
    flags = [name for name in Capabilities.__slots__ if isinstance(getattr(each[0], name), bool)]
    of_all: dict[str, Any] = {name: all(getattr(one, name) for one in each) for name in flags}
    return Capabilities(
        min(one.durability for one in each),
        default_durability=min(map(default_durability, each)),
        **of_all | {"networked": any(one.networked for one in each)},
    )
