"""The backend of an application with several brokers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any

import anyio

from reliamq.brokers.contract import OpenPublisher
from reliamq.brokers.dead_letters import open_dead_letters
from reliamq.brokers.relay import open_batch_router
from reliamq.brokers.routes import Broker, DurabilityCheck, Routes
from reliamq.brokers.status import BrokerStatus, open_group_reader
from reliamq.brokers.storage import RoutingStorage
from reliamq.brokers.subscription import open_deferred_subscription
from reliamq.brokers.verification import default_durability, verify_durability
from reliamq.runtime.masking import Masked
from reliamq.settings import Settings, masked
from reliamq.spi import (
    Backend,
    BrokerUnavailable,
    Capabilities,
    DeadLetters,
    Foreign,
    JoinsForeign,
    NotPermitted,
    NotSupported,
    Publisher,
    Storage,
    Subscription,
    TopicSpec,
)
from reliamq.topics import Topic

__all__ = ["MultiBroker", "common_capabilities"]


class MultiBroker:
    """Routes each topic to the backend of its broker. It is both a `reliamq.spi.Backend` and `Brokers`.

    Publishers, subscriptions and dead letters open even while a broker is unavailable. `name`, `url` and `capabilities`
    summarize the brokers in use; for those of one topic, use `backend_for`.
    """

    name: str
    url: str
    capabilities: Capabilities

    def __init__(self, routes: Routes) -> None:
        in_use = routes.in_use()

        self.routes = routes
        self.name = "+".join(dict.fromkeys(broker.backend.name for broker in in_use))
        self.url: str = Masked(", ".join(f"{masked(broker.backend.url)} ({broker.name})" for broker in in_use))
        self.capabilities = common_capabilities([broker.backend.capabilities for broker in in_use])

    @classmethod
    def from_settings(
        cls,
        settings: Settings,
        topics: Mapping[str, Topic[Any]],
        get_specs: Callable[[], Sequence[TopicSpec]],
        backends: Mapping[str, Backend],
    ) -> MultiBroker:
        """Route to the backends of all brokers in the settings, by name. See `reliamq.brokers.create_backend`."""

        async def verify(name: str) -> None:
            broker = routes.brokers[name]
            await verify_durability(broker.backend, routes.specs_of(broker, get_specs()), settings, label=str(broker))

        brokers = {
            name: Broker(name, backend, DurabilityCheck(partial(verify, name))) for name, backend in backends.items()
        }
        routes = Routes(brokers, topics)
        return cls(routes)

    def audited_by(self, audit: Callable[[str, Backend], Awaitable[None]]) -> MultiBroker:
        """Return a copy in which each broker must pass `audit(name, backend)` before its first use."""
        brokers = {
            name: replace(broker, durability_check=DurabilityCheck(partial(audit, name, broker.backend)))
            for name, broker in self.routes.brokers.items()
        }
        return MultiBroker(replace(self.routes, brokers=brokers))

    # --- Backend ---------------------------------------------------------------------------------------------------

    def with_foreign(self, topics: Mapping[str, Foreign]) -> MultiBroker:
        """See `reliamq.spi.JoinsForeign.with_foreign`."""

        def configure(broker: Broker) -> Broker:
            external = {name: layout for name, layout in topics.items() if self.routes.require(name) is broker}
            if not external or not isinstance(broker.backend, JoinsForeign):
                return broker
            return replace(broker, backend=broker.backend.with_foreign(external))

        brokers = {name: configure(broker) for name, broker in self.routes.brokers.items()}
        return MultiBroker(replace(self.routes, brokers=brokers))

    def storage(self) -> AbstractAsyncContextManager[Storage]:
        """Open a storage that declares and audits each topic on its broker."""
        return nullcontext(RoutingStorage(self.routes))

    def publisher(self) -> AbstractAsyncContextManager[Publisher]:
        """Open a publisher whose batches may mix the topics of all brokers."""
        return open_batch_router(self.routes, lambda backend: backend.publisher())

    def subscription(self, topic: str, group: str, *, lease: timedelta) -> AbstractAsyncContextManager[Subscription]:
        """Open a subscription that joins its group as soon as the topic's broker is available."""
        return open_deferred_subscription(self.routes.require(topic), topic, group, lease)

    def dead_letters(self) -> AbstractAsyncContextManager[DeadLetters]:
        """Open the dead letters of the application's topics, each on the broker of its topic."""
        return open_dead_letters(self.routes)

    # --- Brokers ---------------------------------------------------------------------------------------------------

    def backend_for(self, topic: str) -> Backend:
        broker = self.routes.find(topic)
        return self if broker is None else broker.backend

    def backends(self) -> Sequence[Backend]:
        return [broker.backend for broker in self.routes.in_use()]

    def split(self, specs: Sequence[TopicSpec]) -> Mapping[str | None, tuple[Backend, Sequence[TopicSpec]]]:
        return {broker.name: (broker.backend, self.routes.specs_of(broker, specs)) for broker in self.routes.in_use()}

    def open_relay_publisher(self, connect: OpenPublisher, stop: anyio.Event) -> AbstractAsyncContextManager[Publisher]:
        return open_batch_router(self.routes, connect)

    def open_status(
        self, specs: Sequence[TopicSpec]
    ) -> AbstractAsyncContextManager[Callable[[], Awaitable[BrokerStatus]]]:
        return nullcontext(partial(self._read_all, specs))

    async def _read_all(self, specs: Sequence[TopicSpec]) -> BrokerStatus:
        statuses = await asyncio.gather(*(self._read(broker, specs) for broker in self.routes.in_use()))

        return BrokerStatus(
            groups=[group for status in statuses for group in status.groups or ()],
            undeclared=[key for status in statuses for key in status.undeclared],
            errors={name: error for status in statuses for name, error in status.errors.items()},
        )

    async def _read(self, broker: Broker, all_specs: Sequence[TopicSpec]) -> BrokerStatus:
        specs = self.routes.specs_of(broker, all_specs)
        try:
            async with open_group_reader(broker.backend, specs) as read_groups:
                groups = await read_groups()
        except (BrokerUnavailable, NotPermitted) as error:
            return BrokerStatus([], [], {broker.name: error})

        if groups is None:
            unsupported = NotSupported(f"backend '{broker.backend.name}' does not report consumer lag")
            return BrokerStatus([], [], {broker.name: unsupported})
        return BrokerStatus.from_groups(specs, groups)


def common_capabilities(capabilities: Sequence[Capabilities]) -> Capabilities:
    """Return what all brokers support. One networked broker is enough to make retries worthwhile."""
    names = [name for name in Capabilities.__slots__ if isinstance(getattr(capabilities[0], name), bool)]
    flags: dict[str, Any] = {name: all(getattr(broker, name) for broker in capabilities) for name in names}
    flags["networked"] = any(broker.networked for broker in capabilities)

    return Capabilities(
        min(broker.durability for broker in capabilities),
        default_durability=min(map(default_durability, capabilities)),
        **flags,
    )
