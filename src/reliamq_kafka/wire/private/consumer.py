"""aiokafka's consumer, with checks around its commits and fetches."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any

import aiokafka
from aiokafka import AIOKafkaConsumer, TopicPartition
from aiokafka.client import ConnectionGroup
from aiokafka.consumer.group_coordinator import GroupCoordinator
from aiokafka.errors import CommitFailedError, UnknownTopicOrPartitionError
from aiokafka.protocol.admin import ApiVersionRequest
from aiokafka.protocol.commit import OffsetCommitRequest
from aiokafka.protocol.fetch import FetchRequest

from reliamq_kafka.wire.private.coordinator import coordinator_connection
from reliamq_kafka.wire.private.fetching import FetchBuffer, FetchedPartition, wake_after_requests

__all__ = ["Consumer", "CoordinatorReconnected"]


logger = logging.getLogger("reliamq.kafka")

OFFSET_RETENTION_MILLISECONDS = 10 * 365 * 86_400_000
"""By default, the offsets of a group expire after it has been empty for a week.

The group would then start over, and repeat effects whose inbox rows have been cleaned up by then.
"""
Screen = Callable[[int, object, Sequence[FetchedPartition], float], Awaitable[Collection[int]]]


class CoordinatorReconnected(Exception):
    """A commit was not sent, because the connection to the group coordinator is not the expected one."""


class Consumer(AIOKafkaConsumer):  # type: ignore[misc]  # the client has no types
    """A consumer without automatic commits.

    Tracing libraries wrap the public methods, so these must keep their documented arguments and results.

    Attributes:
        commit_connection: If set, a commit raises `CoordinatorReconnected` unless it goes out on the connection that
            this function returns.
        screen: If set on a consumer of one topic, gets the broker's id, the connection, each fetch response and the
            time of its request. It returns the partitions to remove from the response, which are fetched again.
        on_fetch: Gets the broker's id and each fetch request, and returns the response. The default is `send_fetch`.
        buffer: The fetched records that have not been polled.
        has_news: Set when a fetch response has records or an error, or a partition was removed from it.
    """

    def __init__(self, **options: object) -> None:
        super().__init__(**options)
        self.commit_connection: Callable[[], object] | None = None
        self.screen: Screen | None = None
        self.on_fetch: Callable[[int, FetchRequest], Awaitable[Any]] = self.send_fetch
        self.buffer = FetchBuffer()
        self.has_news = asyncio.Event()
        self.__has_fetched = set[int]()  # the brokers whose last response was that of a fetch
        self.__has_joined = False
        self.__commit_calls: dict[asyncio.Task[Any] | None, asyncio.Event] = {}  # each event is set when its call ends

    async def start(self) -> None:
        """Connect to the cluster. Assign partitions or call `join` only afterwards."""
        await super().start()
        self.__send_unchanged = self._client.send
        self._client.send = self.__send
        self._fetcher._records = self.buffer
        wake_after_requests(self)
        if isinstance(self._coordinator, GroupCoordinator):
            self._coordinator._do_commit_offsets = partial(self.__attempt_commit, self._coordinator._do_commit_offsets)

    def reset_closed(self) -> None:
        """Allow the consumer to be stopped again, after a `stop` that arrived while it was starting."""
        self._closed = False

    async def join(self, topic: str, listener: aiokafka.ConsumerRebalanceListener) -> None:
        """Subscribe to a topic, and wait for the assignment. Raises aiokafka's exceptions."""
        await self._client._wait_on_metadata(topic)  # raises authorization errors

        # Await nothing between these two calls: aiokafka reports errors only to tasks that are already waiting.
        self.subscribe([topic], listener=listener)
        await self._subscription.wait_for_assignment()
        self.__has_joined = True

    async def commit(self, offsets: Mapping[TopicPartition, object] | None = None) -> None:
        """Commit offsets. If the call is cancelled, the commit is in doubt, and its later failure is only logged."""
        caller = asyncio.current_task()
        self.__commit_calls[caller] = asyncio.Event()
        try:
            await super().commit(offsets)
        finally:
            self.__commit_calls.pop(caller).set()

    def __attempt_commit(self, send: Callable[..., Awaitable[None]], *arguments: object) -> Awaitable[None]:
        """Return one attempt of the current task's commit, which aiokafka runs in a shielded task."""
        call_ended = self.__commit_calls[asyncio.current_task()]

        async def attempt() -> None:
            try:
                self.__check_commit_connection()
                await send(*arguments)
            except Exception as error:
                if call_ended.is_set():  # aiokafka would leave the error to the event loop's exception handler
                    logger.debug("a commit failed after its caller had stopped waiting: %r", error)
                elif self.__has_joined and isinstance(error, UnknownTopicOrPartitionError):
                    # aiokafka would retry until the topic is created again, and so skip its first messages.
                    self._coordinator.request_rejoin()
                    raise CommitFailedError(f"the topic no longer exists: {error!r}") from error
                else:
                    raise

        return attempt()

    def __check_commit_connection(self) -> None:
        # aiokafka would reconnect and repeat the commit, and so overwrite the offsets of a restored cluster.
        if self.commit_connection is not None:
            connection = coordinator_connection(self)
            if connection is None or connection is not self.commit_connection():
                raise CoordinatorReconnected

    async def __send(self, broker: int, request: Any, **options: Any) -> Any:
        if request.API_KEY == OffsetCommitRequest.API_KEY:
            request = _LongRetentionCommit(request)
        if request.API_KEY != FetchRequest.API_KEY:
            return await self.__send_unchanged(broker, request, **options)

        response = await self.on_fetch(broker, request)

        # The fetcher awaits nothing before it has buffered these, so no other response can come in between.
        self.buffer.responses = {(topic, part[0]): part[-1] for topic, parts in response.topics for part in parts}
        if any(part[1] or part[-1] for _, parts in response.topics for part in parts):
            self.has_news.set()
        return response

    async def send_fetch(self, broker: int, request: FetchRequest) -> Any:
        """Send a fetch request, and return the screened response."""
        sent_at = time.monotonic()
        response = await self.__send_unchanged(broker, request)
        self.__has_fetched.add(broker)

        # A partition whose records did not fit needs no screening yet, which may read a whole batch.
        offsets = {(topic, part[0]): part[1] for topic, parts in request.topics for part in parts}
        for topic, parts in response.topics:
            if any(part[-1] for part in parts):
                parts[:] = [part for part in parts if part[1] or part[-1] or part[2] <= offsets[topic, part[0]]]

        await self.screen_response(broker, response, sent_at)
        return response

    async def screen_response(self, broker: int, response: Any, sent_at: float) -> None:
        """Remove the partitions that `screen` rejects from a fetch response."""
        if self.screen is None:
            return

        connection = self._client._conns.get((broker, ConnectionGroup.DEFAULT)) or object()
        for _, partitions in response.topics:
            fetched = [FetchedPartition(part[0], part[1], part[-1] or b"") for part in partitions]
            if withheld := await self.screen(broker, connection, fetched, sent_at):
                partitions[:] = [part for part in partitions if part[0] not in withheld]
                self.has_news.set()

    async def release_last_response(self, broker: int) -> None:
        """Free a broker's last fetch response, which aiokafka's connection keeps until it gets another response."""
        if broker in self.__has_fetched:
            self.__has_fetched.remove(broker)
            await self.__send_unchanged(broker, ApiVersionRequest())

    async def connect(self, broker: int) -> object | None:
        """Open the connection for fetches from a broker, and return it for comparison by identity, or None."""
        await self._client.ready(broker)
        connection: object = self._client._conns.get((broker, ConnectionGroup.DEFAULT))
        return connection

    def disconnect(self, broker: int) -> None:
        """Close the connection for fetches from a broker. The next fetch opens a new one."""
        if (connection := self._client._conns.get((broker, ConnectionGroup.DEFAULT))) is not None:
            connection.close()


class _LongRetentionCommit(OffsetCommitRequest):  # type: ignore[misc]  # the client has no types
    """Wraps a commit request, and sets its retention time."""

    def __init__(self, original: OffsetCommitRequest) -> None:
        self.original = original

    def build(self, request_struct_class: type[Any]) -> Any:
        fields = self.original.build(request_struct_class)
        fields.retention_time = OFFSET_RETENTION_MILLISECONDS
        return fields
