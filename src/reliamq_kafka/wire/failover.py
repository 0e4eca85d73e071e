"""Moves a client away from a broker as soon as the cluster has fenced that broker.

By itself, aiokafka waits for a whole request timeout each time that it happens to use a silent broker, and several of
these waits add up. It also believes a broker that is cut off from the cluster and still calls itself a leader.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial
from typing import Any

import aiokafka
from aiokafka.client import AIOKafkaClient, ConnectionGroup
from aiokafka.cluster import ClusterMetadata
from aiokafka.conn import AIOKafkaConnection, CloseReason
from aiokafka.errors import KafkaConnectionError, KafkaError
from aiokafka.protocol.coordination import FindCoordinatorRequest
from aiokafka.protocol.metadata import MetadataRequest

from reliamq.runtime.inactivity import note_reply
from reliamq_kafka.authentication.login import Login
from reliamq_kafka.wire.bootstrap import request_brokers
from reliamq_kafka.wire.client_log import client_logger
from reliamq_kafka.wire.connections import open_connection
from reliamq_kafka.wire.private.client import connections_of, is_closed, start_metadata_updates

__all__ = ["Failover"]

logger = logging.getLogger("reliamq.kafka")

RESPONSES = 2
"""How many brokers are asked for metadata. The second response reveals whether the first broker is fenced."""
HEDGE_SECONDS = 0.6
"""After this time without a response, another broker is asked too. A response may queue behind a fetch of 0.5 s."""
SLOW_SECONDS = 2.0
"""While a request or a connection attempt is outstanding, the metadata is refreshed at this interval."""
FRESH_SECONDS = 0.5
CONNECTION_DEFAULTS: Mapping[str, Any] = {"client_id": f"aiokafka-{aiokafka.__version__}", "max_idle_ms": 9 * 60_000}
"""Quotas may name aiokafka's client id. Brokers close an idle connection after ten minutes."""
CONNECTION_FAILURES = (CloseReason.CONNECTION_TIMEOUT, CloseReason.CONNECTION_BROKEN)


class Failover:
    """Installs itself on a client that has not started yet, and takes over its connecting and its metadata requests.

    Args:
        client: The connections of a producer, a consumer or an admin client.
        login: Authenticates each of these connections. None without SASL.
        options: The connection arguments with which the client was created.
        needs_topics: Whether the client uses the metadata of topics, and not only the list of brokers.
        shared: That of the process's admin client. It looks up metadata and coordinators, so that this client needs no
            connections for that.

    Attributes:
        last_response: The metadata from the last update.
    """

    def __init__(
        self,
        client: AIOKafkaClient,
        login: Login | None,
        options: Mapping[str, Any],
        *,
        needs_topics: bool = True,
        shared: Failover | None = None,
    ) -> None:
        options = {**CONNECTION_DEFAULTS, **options}
        del options["bootstrap_servers"]

        self._client = client
        self._open_connection: Callable[..., Awaitable[Any]] = partial(open_connection, login, **options)
        self._connections = connections_of(client)
        self._locks = defaultdict[tuple[int, int], asyncio.Lock](asyncio.Lock)
        self._needs_topics = needs_topics
        self._shared = shared
        self._responsive: list[int] = []
        self._refreshed_at = -math.inf
        self._answered_at = -math.inf
        self.last_response: Any = None
        self._connecting: dict[asyncio.Timeout, int] = {}

        self._send = client.send
        client.send = self.send
        client.get_random_node = self._choose_broker
        client.bootstrap = self._bootstrap
        client.ready = self._ensure_connected

    async def refresh(self) -> bool:
        """Update the list of brokers unless it is fresh. Return False if that fails or takes more than a short time."""
        fresh_since = time.monotonic() - FRESH_SECONDS
        if self._refreshed_at < fresh_since:
            await asyncio.wait({self._client.force_metadata_update()}, timeout=SLOW_SECONDS)
        elif self._refreshed_at < fresh_since + FRESH_SECONDS / 2:  # so that a series of requests never waits
            self._client.force_metadata_update()
        return self._refreshed_at >= fresh_since

    async def is_connected(self) -> bool:
        """Return whether a known broker has just answered, or answers within a short time."""
        return await self.refresh() or time.monotonic() - self._answered_at < 2 * SLOW_SECONDS

    def _listed(self) -> set[int]:
        return {broker.nodeId for broker in self._client.cluster.brokers()}

    def _choose_broker(self) -> int | None:
        listed = self._listed()
        candidates = listed.intersection(self._responsive) or listed
        return random.choice(list(candidates)) if candidates else None  # noqa: S311

    async def send(self, broker: int, request: Any, **options: Any) -> Any:
        """Send a request, and check whether its broker is fenced while the response is overdue."""
        check = self._client.force_metadata_update
        if self._shared is not None:
            if isinstance(request, MetadataRequest | FindCoordinatorRequest):
                return await self._shared.send(broker, request)
            # A broker is slow for all groups at once, and one list of brokers serves them all.
            check = partial(self._shared.call_if_fenced, broker, check)

        with _Repeating(check):
            response = await self._send(broker, request, **options)
        self._answered_at = time.monotonic()
        note_reply()
        return response

    def call_if_fenced(self, broker: int, callback: Callable[[], object]) -> None:
        """Update the list of brokers in the background, and call `callback` if this broker is not in it."""
        self._client.force_metadata_update().add_done_callback(lambda _: broker in self._listed() or callback())

    async def _bootstrap(self) -> None:
        if self._shared is not None and await self._shared.refresh():
            self._client.cluster.update_metadata(self._shared.last_response)
        elif not await self._ask_bootstrap_servers():
            raise KafkaConnectionError("no bootstrap server answered")
        start_metadata_updates(self._client, self._update_metadata)

    async def _ask_bootstrap_servers(self) -> bool:
        """Update the list of brokers, and return whether a server answered. A server that is starting lists none."""
        response = await request_brokers([(host, port) for host, port, _ in self._client.hosts], self._open_connection)
        if response is not None and response.brokers:
            self._client.cluster.update_metadata(response)
        return response is not None

    def _is_connected(self, broker: int, group: int) -> bool:
        connection = self._connections.get((broker, group))
        return connection is not None and connection.connected()

    async def _ensure_connected(self, broker: int, *, group: int = ConnectionGroup.DEFAULT) -> bool:
        """Connect if necessary. Return False if the attempt fails, or if the broker is fenced meanwhile."""
        if self._is_connected(broker, group):
            return True

        attempt = asyncio.timeout(None)
        try:
            async with attempt:
                self._connecting[attempt] = broker
                with _Repeating(self._client.force_metadata_update):
                    await self._connect(broker, group)
        except (KafkaError, OSError) as error:
            if attempt.expired():
                logger.debug("stopped connecting to broker %s, which has left the cluster", broker)
            else:
                client_logger.error("cannot connect to broker %s: %r", broker, error)
                self._client.force_metadata_update()
            return False
        finally:
            self._connecting.pop(attempt, None)
        return True

    async def _connect(self, broker: int, group: int) -> None:
        # With aiokafka's single lock, an attempt to reach a silent broker would hold up those to all other brokers.
        async with self._locks[broker, group]:
            if self._is_connected(broker, group):
                return

            if is_closed(self._client):
                raise KafkaConnectionError("the client is closed")

            listed = self._client.cluster.broker_metadata(broker)
            if listed is None:
                raise KafkaConnectionError("the cluster does not list this broker")

            # A closed connection stays in its place until now, because aiokafka looks it up when a request times out.
            connection = await self._open_connection(listed.host, listed.port, on_close=self._note_closed)
            self._connections[broker, group] = connection
            if is_closed(self._client):
                connection.close()

    def _note_closed(self, _: AIOKafkaConnection, reason: CloseReason | None) -> None:
        if reason in CONNECTION_FAILURES:
            self._client.force_metadata_update()

    async def _update_metadata(self, cluster: ClusterMetadata, topics: Collection[str] | None) -> bool:
        if not self._listed():
            await self._ask_bootstrap_servers()

        # A broker with `auto.create.topics.enable` would recreate a deleted topic, by default with one replica.
        # Messages would then be acknowledged although they are not replicated.
        names = (list(topics or ()) or None) if self._needs_topics else []  # None stands for all topics
        responses = await self._collect_responses(MetadataRequest(names, allow_auto_topic_creation=False))
        if not responses:
            cluster.failed_update(None)
            return False

        # A fenced broker still lists itself, but the others do not list it.
        listed_by_all = set.intersection(*map(_brokers_in, responses.values()))
        self._responsive = [broker for broker in responses if broker in listed_by_all] or list(responses)
        self.last_response = responses[self._responsive[0]]
        cluster.update_metadata(self.last_response)
        self._refreshed_at = time.monotonic()

        self._abandon_unlisted()
        return True

    async def _collect_responses(self, request: MetadataRequest) -> dict[int, Any]:
        """Return up to `RESPONSES` metadata responses, by broker."""
        # One broker that answered last time goes first. The others vary, because several may be cut off together.
        first = self._choose_broker()
        unasked = list(self._listed())
        random.shuffle(unasked)
        unasked.sort(key=lambda broker: broker == first)

        responses: dict[int, Any] = {}
        pending: dict[asyncio.Task[Any], int] = {}
        overdue: set[asyncio.Task[Any]] = set()
        try:
            while len(responses) < RESPONSES and (unasked or pending):
                while unasked and len(responses) + len(pending.keys() - overdue) < RESPONSES:
                    broker = unasked.pop()
                    pending[asyncio.create_task(self._ask(broker, request), name="Kafka metadata")] = broker

                done, _ = await asyncio.wait(pending, timeout=HEDGE_SECONDS, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    broker = pending.pop(task)
                    if (response := task.result()) is not None:
                        responses[broker] = response

                if not done:
                    overdue = set(pending)
                    if responses and not unasked:
                        break
        finally:
            for task in pending:
                task.cancel()
            if pending:
                await asyncio.wait(pending)
        return responses

    async def _ask(self, broker: int, request: MetadataRequest) -> Any:
        try:
            response = await self.send(broker, request)
        except KafkaError as error:
            logger.debug("broker %s did not answer a metadata request: %r", broker, error)
            return None
        return response if response.brokers else None  # a broker that is starting lists none

    def _abandon_unlisted(self) -> None:
        """Fail the requests and connection attempts that wait for a broker which is no longer in the cluster."""
        listed = self._listed()
        for (broker, _), connection in self._connections.items():
            if broker not in listed:
                connection.close()

        for attempt, broker in list(self._connecting.items()):
            if broker not in listed:
                del self._connecting[attempt]
                attempt.reschedule(0)


class _Repeating:
    """Calls a function every `SLOW_SECONDS` while the block runs."""

    def __init__(self, function: Callable[[], object]) -> None:
        self._function = function

    def __enter__(self) -> None:
        self._schedule()

    def __exit__(self, *_: object) -> None:
        self._timer.cancel()

    def _schedule(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(SLOW_SECONDS, self._call)

    def _call(self) -> None:
        self._schedule()
        self._function()


def _brokers_in(response: Any) -> set[int]:
    return {broker[0] for broker in response.brokers}
