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
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Any

from aiokafka.client import AIOKafkaClient
from aiokafka.cluster import ClusterMetadata
from aiokafka.conn import AIOKafkaConnection
from aiokafka.errors import KafkaError, RequestTimedOutError
from aiokafka.protocol.metadata import MetadataRequest

from reliamq_kafka.authentication.login import Login
from reliamq_kafka.wire.connections import open_connection
from reliamq_kafka.wire.private import (
    close_connections,
    intercept_bootstrap,
    intercept_connecting,
    intercept_metadata_updates,
)

__all__ = ["Failover"]

logger = logging.getLogger("reliamq.kafka")

RESPONSES = 2
"""How many brokers are asked for metadata. The second response reveals whether the first broker is fenced."""
HEDGE_SECONDS = 0.6
"""After this time without a response, another broker is asked too. A response may queue behind a fetch of 0.5 s."""
SLOW_SECONDS = 2.0
"""While a request or a connection attempt is outstanding, the metadata is refreshed at this interval."""
FRESH_SECONDS = 0.5


class Failover:
    """Installs itself on a client that has not started yet.

    Args:
        client: The connections of a producer, a consumer or an admin client.
        login: Authenticates each of these connections. None without SASL.
        needs_topics: Whether the client uses the metadata of topics, and not only the list of brokers.
    """

    def __init__(self, client: AIOKafkaClient, login: Login | None, *, needs_topics: bool = True) -> None:
        self._client = client
        self._open_connection = partial(open_connection, login)
        self._needs_topics = needs_topics
        self._responsive: list[int] = []
        self._refreshed_at = -math.inf
        self._connecting: dict[asyncio.Timeout, int] = {}

        self._send = client.send
        client.send = self._send_and_watch
        client.get_random_node = self._choose_broker
        intercept_bootstrap(client, self._connect_to_any)
        intercept_connecting(client, self._connect, self._open_connection)
        intercept_metadata_updates(client, self._update_metadata)

    async def refresh(self) -> None:
        """Update the list of brokers unless it is fresh. Gives up after a short time, without an error."""
        if time.monotonic() - self._refreshed_at > FRESH_SECONDS:
            await asyncio.wait({self._client.force_metadata_update()}, timeout=SLOW_SECONDS)

    def _listed(self) -> set[int]:
        return {broker.nodeId for broker in self._client.cluster.brokers()}

    def _choose_broker(self) -> int | None:
        listed = self._listed()
        candidates = listed.intersection(self._responsive) or listed
        return random.choice(list(candidates)) if candidates else None  # noqa: S311

    async def _send_and_watch(self, broker: int, request: Any, **options: Any) -> Any:
        with _Repeating(self._client.force_metadata_update):
            try:
                return await self._send(broker, request, **options)
            except KeyError as error:
                # After a timeout the client looks up the connection to close it. Another request may have removed it.
                if isinstance(error.__context__, TimeoutError):
                    raise RequestTimedOutError from error
                raise

    async def _connect_to_any(self, host: str, port: int, **options: Any) -> AIOKafkaConnection:
        """Connect to a bootstrap server, or to another one if that is much faster. Raises the first server's error."""

        async def connect_after(seconds: float, address: tuple[str, int]) -> AIOKafkaConnection:
            await asyncio.sleep(seconds)
            return await self._open_connection(*address, **options)

        others = [(name, number) for name, number, _ in self._client.hosts if (name, number) != (host, port)]
        attempts = [
            asyncio.create_task(connect_after(index * SLOW_SECONDS, address), name="Kafka bootstrap")
            for index, address in enumerate([(host, port), *others])
        ]

        chosen = None
        try:
            while not (finished := [task for task in attempts if _has_succeeded(task)]) and not attempts[0].done():
                await asyncio.wait([task for task in attempts if not task.done()], return_when=asyncio.FIRST_COMPLETED)
            chosen = finished[0] if finished else attempts[0]
            return chosen.result()
        finally:
            for task in attempts:
                if task is not chosen:
                    task.cancel()
                    task.add_done_callback(_close_unused)

    async def _connect(self, broker: int, connect: Callable[[], Awaitable[object]]) -> object:
        """Return a new connection, or None if the attempt fails or the broker is fenced meanwhile."""
        try:
            async with asyncio.timeout(None) as attempt:
                self._connecting[attempt] = broker
                try:
                    with _Repeating(self._client.force_metadata_update):
                        return await connect()
                finally:
                    self._connecting.pop(attempt, None)
        except TimeoutError:
            logger.debug("stopped connecting to broker %s, which has left the cluster", broker)
            return None

    async def _update_metadata(self, cluster: ClusterMetadata, topics: Collection[str] | None) -> bool:
        names = (list(topics or ()) or None) if self._needs_topics else []  # None stands for all topics
        responses = await self._collect_responses(MetadataRequest(names, allow_auto_topic_creation=False))
        if not responses:
            cluster.failed_update(None)
            return False

        # A fenced broker still lists itself, but the others do not list it.
        listed_by_all = set.intersection(*map(_brokers_in, responses.values()))
        self._responsive = [broker for broker in responses if broker in listed_by_all] or list(responses)
        cluster.update_metadata(responses[self._responsive[0]])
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
            response = await self._send_and_watch(broker, request)
        except KafkaError as error:
            logger.debug("broker %s did not answer a metadata request: %r", broker, error)
            return None
        return response if response.brokers else None  # a broker that is starting lists none

    def _abandon_unlisted(self) -> None:
        """Fail the requests and connection attempts that wait for a broker which is no longer in the cluster."""
        listed = self._listed()
        close_connections(self._client, keep=listed)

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


def _has_succeeded(task: asyncio.Task[Any]) -> bool:
    return task.done() and not task.cancelled() and task.exception() is None


def _close_unused(attempt: asyncio.Task[AIOKafkaConnection]) -> None:
    if _has_succeeded(attempt):
        attempt.result().close()
    elif not attempt.cancelled():
        logger.debug("cannot connect to a bootstrap server: %r", attempt.exception())


def _brokers_in(response: Any) -> set[int]:
    return {broker[0] for broker in response.brokers}
