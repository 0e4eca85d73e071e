"""Publishes each message to the broker whose route accepts its topic, and holds it back while there is none.

A publisher may rely on a route that it has read for the length of a lease. It checks the lease twice:

- Before a send, because the topic may have moved, and the message would overtake its predecessors on the new broker.
- After a send, because the message may have been stored after the topic was drained. It then counts as in doubt, and is
  sent again to the topic's new active broker.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Hashable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from operator import attrgetter
from typing import NamedTuple

import anyio

from reliamq.brokers.routes import Broker
from reliamq.brokers.splitting import send_in_parts
from reliamq.deployment.migration.endpoint import Endpoint, open_endpoint
from reliamq.deployment.migration.moved import describe_moved
from reliamq.deployment.migration.routing import assign_active_broker, find_active_broker
from reliamq.deployment.registry.entries import Phase, Role, Route
from reliamq.deployment.registry.sessions import Session
from reliamq.deployment.registry.watcher import Watcher
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.holds import HeldBack
from reliamq.runtime.tasks import gather_results
from reliamq.spi import (
    Backend,
    BrokerUnavailable,
    Confirmation,
    InDoubt,
    Message,
    Outcome,
    Publisher,
    Rejection,
    RejectionReason,
    ReliamqError,
)

__all__ = ["Gate", "open_gate", "open_migrating_gate"]

TOPIC = attrgetter("topic")
NO_ROUTE = Route()
VALIDATION_SECONDS = 2.0
"""The check after a send gets this long even if the send has used up the deadline."""

HELD = "topic '{}' is held while its earlier messages are finished, for a broker migration or to add partitions"
TOO_LATE = "topic '{}' may have moved to another broker or to other partitions while the message was being sent"
UNVERIFIED = "the broker stored it, but was too slow or unavailable to confirm that it still serves topic '{}'"


class _Permit(NamedTuple):
    """Allows sending a topic's messages to one broker until `lease_end`, on the monotonic clock."""

    endpoint: Endpoint
    epoch: int
    lease_end: float


class _Refusal(NamedTuple):
    kind: type[Rejection]
    detail: str
    cause: Exception | None = None


class Gate:
    """A `reliamq.spi.Publisher` that follows the routes of its topics.

    Args:
        session: The metadata of the broker, or of both brokers. It is started by the first send.
        endpoints: Their publishers.
        route: See `reliamq.spi.Publisher.route`. It must not change when a topic moves.
        gathering_rounds: See `reliamq.spi.Publisher`.
    """

    def __init__(
        self,
        session: Session,
        endpoints: Sequence[Endpoint],
        route: Callable[[Message], Hashable],
        gathering_rounds: int,
    ) -> None:
        self._session = session
        self._watchers = session.watchers
        self._endpoints = {endpoint.watcher: endpoint for endpoint in endpoints}
        self.route = route
        self.gathering_rounds = gathering_rounds

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        """See `reliamq.spi.Publisher.send`."""
        topics = set(map(TOPIC, batch))
        self._session.usage.record_batch(topics, batch)
        self._session.start()
        await self._watchers[0].refresh_if_quick()

        errors: Mapping[str, Exception] = {}
        if outdated := [topic for topic in topics if not self._is_current(topic)]:
            errors = await self._catch_up(outdated, deadline)

        permits: dict[Endpoint, dict[str, _Permit]] = {}
        refusals: dict[str, _Refusal] = {}
        for topic in topics:
            if isinstance(verdict := self._hold_back(topic, errors.get(topic)), _Permit):
                permits.setdefault(verdict.endpoint, {})[topic] = verdict
            else:
                refusals[topic] = verdict

        if len(permits) == 1 and not refusals:
            return await self._send(*permits.popitem(), batch, deadline, chained)
        return await self._send_parts(permits, refusals, batch, deadline, chained)

    # --- before the send -------------------------------------------------------------------------------------------

    def _is_current(self, topic: str) -> bool:
        active = find_active_broker(self._watchers, topic)
        return active is not None and active.is_current(topic) and (active.route_of(topic) or NO_ROUTE).accepts

    async def _catch_up(self, topics: Sequence[str], deadline: float) -> Mapping[str, Exception]:
        """Reread the routes of these topics, and return the error for each topic that still has no active broker."""
        for endpoint in self._endpoints.values():
            endpoint.start()

        errors: dict[str, Exception] = {}

        with anyio.move_on_after(deadline - time.monotonic()):
            candidates = {find_active_broker(self._watchers, topic) for topic in topics}
            await _refresh([watcher for watcher in self._watchers if watcher in candidates or None in candidates])

            for topic in topics:
                if find_active_broker(self._watchers, topic) is None and not any(
                    watcher.error for watcher in self._watchers
                ):
                    try:
                        await _refresh(self._watchers)
                        await assign_active_broker(self._watchers[0], self._watchers[1], topic)
                    except ReliamqError as error:
                        errors[topic] = error
        return errors

    def _hold_back(self, topic: str, error: Exception | None) -> _Permit | _Refusal:
        """Return why a topic's messages cannot be sent now, or else the permit to send them."""
        active = find_active_broker(self._watchers, topic)
        if active is None:
            return self._refuse_unrouted(topic, error)

        route = active.route_of(topic) or NO_ROUTE
        lease_end = active.lease_end(topic)
        if route.phase == Phase.CLOSED:
            return _Refusal(Rejection, describe_moved(topic, route, active.backend.url, active.snapshot))
        if not route.accepts and active.error is None:
            return _Refusal(HeldBack, HELD.format(topic))
        if route.accepts and time.monotonic() < lease_end:
            return _Permit(self._endpoints[active], route.epoch, lease_end)

        if active.error is None and route.is_changing:  # the read was slower than the short lease
            return _Refusal(HeldBack, HELD.format(topic))
        return _unreadable(active)

    def _refuse_unrouted(self, topic: str, error: Exception | None) -> _Refusal:
        if error is not None:
            return _Refusal(Rejection, f"cannot find the broker of topic '{topic}': {summarize_error(error)}", error)

        for watcher in self._watchers:
            if watcher.error is not None or watcher.snapshot is None:
                return _unreadable(watcher)

        known = {name for watcher in self._watchers for name in (watcher.identity, watcher.backend.url)}
        routes = [watcher.route_of(topic) or NO_ROUTE for watcher in self._watchers]
        latest = max(routes, key=attrgetter("epoch"))
        if latest.phase == Phase.CLOSED and known.isdisjoint((latest.successor, latest.successor_url)):
            closed = self._watchers[routes.index(latest)]
            return _Refusal(Rejection, describe_moved(topic, latest, closed.backend.url, None))
        return _Refusal(HeldBack, HELD.format(topic))

    # --- sending ---------------------------------------------------------------------------------------------------

    async def _send_parts(
        self,
        permits: Mapping[Endpoint, Mapping[str, _Permit]],
        refusals: Mapping[str, _Refusal],
        batch: Sequence[Message],
        deadline: float,
        chained: bool,
    ) -> Sequence[Outcome]:
        async def send_part(endpoint: Endpoint | None, part: Sequence[Message]) -> Sequence[Outcome]:
            if endpoint is None:
                return [_reject(message, refusals[message.topic]) for message in part]

            try:
                return await self._send(endpoint, permits[endpoint], part, deadline, chained)
            except BrokerUnavailable as error:
                return [_reject(message, _Refusal(Rejection, str(error), error)) for message in part]

        endpoints = {topic: endpoint for endpoint, topics in permits.items() for topic in topics}
        return await send_in_parts(batch, {**endpoints, **dict.fromkeys(refusals, None)}, send_part)

    async def _send(
        self,
        endpoint: Endpoint,
        permits: Mapping[str, _Permit],
        batch: Sequence[Message],
        deadline: float,
        chained: bool,
    ) -> Sequence[Outcome]:
        outcomes = await endpoint.send(batch, permits, deadline, chained)

        sent_at = time.monotonic()
        if expired := {topic: permit for topic, permit in permits.items() if permit.lease_end <= sent_at}:
            return await _validate(endpoint.watcher, expired, batch, outcomes, deadline)
        return outcomes


async def _validate(
    watcher: Watcher,
    expired: Mapping[str, _Permit],
    batch: Sequence[Message],
    outcomes: Sequence[Outcome],
    deadline: float,
) -> Sequence[Outcome]:
    """Return the outcomes of a send that has outlasted these permits, without the confirmations that came too late."""
    sent_at = time.monotonic()
    if not any(isinstance(outcome, Confirmation) for outcome in outcomes):
        return outcomes

    if any(watcher.lease_end(topic) <= sent_at for topic in expired):
        with anyio.move_on_after(max(VALIDATION_SECONDS, deadline - sent_at)):
            await gather_results([watcher.refresh()])  # after an error, the lease stays expired

    doubts: dict[str, str] = {}
    for topic, permit in expired.items():
        route = watcher.route_of(topic) or NO_ROUTE
        if not route.accepts or route.epoch != permit.epoch:
            doubts[topic] = TOO_LATE.format(topic)
        elif watcher.lease_end(topic) <= sent_at:
            doubts[topic] = UNVERIFIED.format(topic)

    return [
        InDoubt(message.id, doubts[message.topic])
        if message.topic in doubts and isinstance(outcome, Confirmation)
        else outcome
        for message, outcome in zip(batch, outcomes, strict=True)
    ]


async def _refresh(watchers: Sequence[Watcher]) -> None:
    """Refresh the watchers that are not failing. Each keeps its own error, and a failing one retries by itself."""
    working = [watcher for watcher in watchers if watcher.error is None]
    await gather_results(watcher.refresh() for watcher in working)


def _unreadable(watcher: Watcher) -> _Refusal:
    error = watcher.error or BrokerUnavailable(watcher.backend.url, "it has not answered in time")
    is_migrating = watcher.role is not Role.ONLY
    return _Refusal(Rejection, f"{watcher.backend.url}: {error}" if is_migrating else str(error), error)


def _reject(message: Message, refusal: _Refusal) -> Rejection:
    return refusal.kind(message.id, RejectionReason.UNAVAILABLE, refusal.detail, refusal.cause)


@asynccontextmanager
async def open_gate(session: Session, backend: Backend) -> AsyncIterator[Publisher]:
    """Open the publisher for a broker that is not part of a migration. Raises the errors of `Backend.publisher`."""
    opened_at = time.monotonic()
    async with backend.publisher() as publisher, open_endpoint(session.watchers[0], publisher, opened_at) as endpoint:
        yield Gate(session, [endpoint], publisher.route, publisher.gathering_rounds)


@asynccontextmanager
async def open_migrating_gate(session: Session, brokers: Sequence[Broker]) -> AsyncIterator[Publisher]:
    """Open the publisher for both brokers of a migration. It opens even while they are unavailable."""
    async with AsyncExitStack() as stack:
        endpoints: list[Endpoint] = []
        for watcher, broker in zip(session.watchers, brokers, strict=True):
            connection = broker.audited_connection(broker.backend.publisher)
            endpoints.append(await stack.enter_async_context(open_endpoint(watcher, connection, time.monotonic())))

        if session.is_started:  # a relay or a worker runs in this process
            for endpoint in endpoints:
                endpoint.start()

        yield Gate(session, endpoints, TOPIC, gathering_rounds=1)
