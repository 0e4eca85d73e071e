"""An admin client for topics, logs, configs, ACLs and consumer groups.

aiokafka's admin client ignores the error codes inside a response, and sends each request to a random broker, which may
be down. This one checks every error code, and retries a failed request for 30 seconds. Concurrent reads of
metadata, configs and log offsets share their requests.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Hashable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial, wraps
from itertools import chain
from typing import Any, Concatenate, cast

from aiokafka import TopicPartition
from aiokafka.admin import AIOKafkaAdminClient, NewPartitions, NewTopic, RecordsToDelete
from aiokafka.admin.config_resource import ConfigResource, ConfigResourceType
from aiokafka.errors import (
    CorruptRecordException,
    GroupAuthorizationFailedError,
    GroupIdNotFound,
    InvalidTopicError,
    KafkaError,
    LeaderNotAvailableError,
    TopicAlreadyExistsError,
    UnknownTopicOrPartitionError,
    for_code,
)
from aiokafka.protocol.admin import DeleteGroupsRequest
from aiokafka.protocol.commit import OffsetFetchRequest
from aiokafka.protocol.metadata import MetadataRequest
from aiokafka.protocol.produce import ProduceRequest

from reliamq.parts.closing import close_in_time, start_whole
from reliamq.runtime.combiner import Combiner
from reliamq.spi import BrokerUnavailable, ConfigurationError, MemberStatus
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.acls import (
    ALL_OPERATIONS,
    GroupAccessRequest,
    Operations,
    TopicAccess,
    TopicAccessRequest,
    parse_operations,
    parse_topic_access,
)
from reliamq_kafka.wire.batches import RecordFields, build_batch
from reliamq_kafka.wire.concurrency import map_concurrently
from reliamq_kafka.wire.diagnosis import UNREACHABLE, unreachable
from reliamq_kafka.wire.failover import Failover
from reliamq_kafka.wire.inspection import (
    EARLIEST,
    LATEST,
    Page,
    fetch_request,
    offsets_request,
    parse_members,
    parse_page,
)
from reliamq_kafka.wire.offsets import StableOffsetsRequest, parse_commits
from reliamq_kafka.wire.private.batches import batches_in
from reliamq_kafka.wire.private.client import client_of, close_with_connections
from reliamq_kafka.wire.shared_fetch import SharedFetch
from reliamq_kafka.wire.slow_requests import SlowRequests

__all__ = ["METADATA_DELAY_SECONDS", "Admin", "Broker", "Log", "Partition", "group_id", "open_admin"]

_OffsetReplies = dict[tuple[str, int], tuple[int, int]]
"""The error code and the offset, by topic and partition."""
RETRY_BACKOFF_SECONDS = 0.2
METADATA_DELAY_SECONDS = 5.0
"""How long the metadata of an existing topic may take to reach a broker."""
RETRY_TIMEOUT_SECONDS = 30.0
ALL_REPLICAS = -1
SET_ON_TOPIC = 1
"""Kafka's ConfigSource for a topic-level override."""


def group_id(topic: str, group: str) -> str:
    """Return the id of the Kafka consumer group for one group on one topic: `group@topic`."""
    # With a consumer group for each topic, a rebalance on one topic does not stop the others, and a group's initial
    # offsets on a new topic can be committed while it consumes others. Topic names cannot contain `@`.
    return f"{group}@{topic}"


@dataclass(frozen=True, slots=True)
class Partition:
    """A partition with the broker ids of its leader, its replicas and its in-sync replicas (ISR)."""

    number: int
    leader: int  # -1 if there is none
    replicas: tuple[int, ...]
    in_sync: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Log:
    """A partition's log on its leader, from the log start offset (`first`) to the high watermark (`end`)."""

    topic: str
    partition: int
    leader: int
    first: int
    end: int


@dataclass(frozen=True, slots=True)
class Broker:
    number: int
    rack: str | None  # None if `broker.rack` is not configured


def _with_retries[**P, T](
    method: Callable[Concatenate[Admin, P], Awaitable[T]],
) -> Callable[Concatenate[Admin, P], Awaitable[T]]:
    """Make a method of `Admin` retry network errors and retriable Kafka errors for up to 30 seconds."""

    @wraps(method)
    async def retrying(self: Admin, /, *args: P.args, **kwargs: P.kwargs) -> T:
        deadline = time.monotonic() + RETRY_TIMEOUT_SECONDS
        while True:
            # A fenced broker would answer with old leaders, log ends and committed offsets.
            await self.failover.refresh()
            try:
                return await method(self, *args, **kwargs)
            except (KafkaError, OSError) as error:  # a TimeoutError is an OSError
                self._coordinators.clear()
                if isinstance(error, KafkaError) and not error.retriable:
                    raise
                if time.monotonic() > deadline:
                    raise self.unavailable(f"no response: {error!r}") from error
            await asyncio.sleep(RETRY_BACKOFF_SECONDS)

    return retrying


class Admin:
    """Inspects a Kafka cluster and manages its topics.

    Methods raise `BrokerUnavailable` if the cluster does not respond in time, and `KafkaError` if it refuses a request.
    """

    def __init__(self, client: AIOKafkaAdminClient, settings: KafkaSettings) -> None:
        self._client = client
        self._settings = settings
        self.failover = Failover(client_of(client), settings.login, settings.connection(), needs_topics=False)
        self._shared_fetches: dict[int, SharedFetch] = {}
        self._coordinators: dict[str, int] = {}
        self._combiner = Combiner(_read_once)

    def unavailable(self, detail: str) -> BrokerUnavailable:
        return self._settings.unavailable(detail)

    async def _send(self, request: Any, broker: int | None = None) -> Any:
        """Send a request for which aiokafka's admin client has no method, to the given broker or to any."""
        connections = client_of(self._client)
        return await connections.send(connections.get_random_node() if broker is None else broker, request)

    async def _combined[T](
        self, read: Callable[..., Awaitable[T]], items: Iterable[Hashable], *arguments: Hashable
    ) -> T:
        """Return `read(items, *arguments)`, with the items of all concurrent calls that have the same arguments."""
        (result,) = await self._combiner.call((read, arguments), items)
        return cast(T, result)

    # --- the fetches that consumers share --------------------------------------------------------------------------

    def shared_fetch(self, broker: int) -> SharedFetch:
        """Return the fetch that quiet consumers share on a broker."""
        if broker not in self._shared_fetches:
            self._shared_fetches[broker] = SharedFetch(client_of(self._client), broker)
        return self._shared_fetches[broker]

    async def close(self) -> None:
        """End the shared fetches, and close all connections."""
        try:
            for fetch in self._shared_fetches.values():
                await fetch.aclose()
            await self._combiner.aclose()
        finally:
            await _close(self._client)

    # --- topics ----------------------------------------------------------------------------------------------------

    async def partitions(self, topic: str, *, timeout: float = 0.0) -> Sequence[Partition] | None:
        """Return a topic's partitions, sorted by number, or None if it is still missing after `timeout` seconds."""
        # A new topic reaches the brokers with a delay, and a ZooKeeper-mode broker knows no topics right after startup.
        deadline = time.monotonic() + timeout
        while True:
            found = (await self.partitions_of([topic])).get(topic)
            if found is not None or time.monotonic() >= deadline:
                return found
            await asyncio.sleep(RETRY_BACKOFF_SECONDS)

    @_with_retries
    async def partitions_of(self, topics: Sequence[str]) -> dict[str, Sequence[Partition]]:
        """Return the partitions of each topic that exists, sorted by number."""
        found: dict[str, Sequence[Partition]] = {}
        for topic in await self._describe_topics(topics):
            if topic["error_code"] != UnknownTopicOrPartitionError.errno:
                _check(topic["error_code"])
                found[topic["topic"]] = sorted(topic["partitions"], key=lambda part: part.number)
        return found

    async def has_partitions(self, topic: str, count: int, *, timeout: float) -> bool:
        """Return whether a topic has at least `count` partitions, now or within `timeout` seconds."""
        deadline = time.monotonic() + timeout
        while len(await self.partitions(topic) or ()) < count:
            if time.monotonic() >= deadline:
                return False
            await asyncio.sleep(RETRY_BACKOFF_SECONDS)
        return True

    async def online_partitions(self, topic: str) -> set[int]:
        """Return the numbers of the partitions that have a leader."""
        # If one of the requested partitions has no leader, aiokafka cannot list the offsets of any of them.
        return {part.number for part in await self.partitions(topic) or () if part.leader >= 0}

    async def wait_for_leaders(self, topic: str) -> Sequence[Partition]:
        """Wait until every partition of a topic has a leader, and return the partitions."""
        deadline = time.monotonic() + RETRY_TIMEOUT_SECONDS
        while True:
            parts = await self.partitions(topic)
            if parts and all(part.leader >= 0 for part in parts):  # a new topic may be missing at first
                return parts
            if time.monotonic() > deadline:
                raise self.unavailable(f"a partition of topic {topic} has no leader: {parts}")
            await asyncio.sleep(RETRY_BACKOFF_SECONDS)

    @_with_retries
    async def wait_until_known(self, topic: str, count: int) -> None:
        """Wait until every live broker knows at least `count` partitions of a topic, which each learns on its own."""
        for broker in await self.brokers():
            (found,) = await self._describe_topics([topic], broker.number)
            _check(found["error_code"])
            if len(found["partitions"]) < count:
                raise UnknownTopicOrPartitionError(f"broker {broker.number} does not know all partitions of {topic}")

    @_with_retries
    async def partition_counts(self, topics: Sequence[str]) -> dict[str, int]:
        """Return the number of partitions of each topic, omitting topics that are missing or hidden by ACLs."""
        found = await self._describe_topics(topics) if topics else ()
        return {topic["topic"]: len(topic["partitions"]) for topic in found if not topic["error_code"]}

    async def _describe_topics(self, topics: Sequence[str], broker: int | None = None) -> Sequence[dict[str, Any]]:
        found = await self._combined(self._read_topics, topics, broker)
        return [found[topic] for topic in topics if topic in found]

    async def _read_topics(self, topics: Sequence[str], broker: int | None) -> Mapping[str, dict[str, Any]]:
        # aiokafka's own request would create the topics on a broker with `auto.create.topics.enable`.
        request = MetadataRequest(list(topics), allow_auto_topic_creation=False)
        return {
            name: {"topic": name, "error_code": code, "partitions": [_partition(*fields) for fields in partitions]}
            for code, name, _, partitions in (await self._send(request, broker)).topics
        }

    @_with_retries
    async def create(self, topic: NewTopic) -> bool:
        """Create a topic unless it exists, and return whether this call created it.

        If a response is lost, the result may be False although this call created the topic.

        Raises:
            ConfigurationError: The topic name is invalid.
            KafkaError: The cluster refused the topic for another reason.
        """
        response = await self._client.create_topics([topic])
        _, code, reason, *_ = response.topic_errors[0]
        if for_code(code) is InvalidTopicError:
            raise ConfigurationError(f"topic '{topic.name}': Kafka refuses the name: {reason}")
        if for_code(code) is TopicAlreadyExistsError:
            return False
        if code and reason:
            raise for_code(code)(reason)
        _check(code)
        return True

    @_with_retries
    async def create_partitions(self, topic: str, count: int, *, validate_only: bool = False) -> None:
        """Raise the number of a topic's partitions to `count`. Raises `InvalidPartitionsError` if it has as many."""
        await self._client.create_partitions({topic: NewPartitions(count)}, validate_only=validate_only)

    @_with_retries
    async def delete_before(self, topic: str, offsets: Mapping[int, int]) -> dict[int, int]:
        """Delete the records below these offsets, and return the new log start offset of each partition.

        Raises:
            KafkaError: The cluster refused the request. Some records may have been deleted.
        """
        wanted = {TopicPartition(topic, number): RecordsToDelete(offset) for number, offset in offsets.items()}
        return {part.partition: low for part, low in (await self._client.delete_records(wanted)).items()}

    # --- logs ------------------------------------------------------------------------------------------------------

    @_with_retries
    async def logs(self, topic: str, only: Collection[int] | None = None) -> Sequence[Log]:
        """Return the logs of a topic's partitions that have a leader. A missing topic has none.

        Args:
            topic: The topic.
            only: The partitions to include. The default is all of them.
        """
        parts = [part for part in await self.partitions(topic) or () if only is None or part.number in only]
        return await self.logs_in({topic: parts})

    async def logs_in(self, topics: Mapping[str, Sequence[Partition]]) -> Sequence[Log]:
        """Return the logs of those partitions that have a leader, with two requests to each. They are not retried."""
        led = _by_leader((part.leader, topic, part.number) for topic, parts in topics.items() for part in parts)
        return list(chain.from_iterable(await map_concurrently(lambda leader: self._logs(leader, led[leader]), led)))

    async def logs_on(self, leader: int, topic: str, numbers: Sequence[int]) -> Sequence[Log]:
        """Return the logs of partitions that one broker leads. The request is not retried."""
        return await self._logs(leader, {topic: numbers})

    async def _logs(self, leader: int, partitions: Mapping[str, Sequence[int]]) -> Sequence[Log]:
        parts = sorted((topic, number) for topic, numbers in partitions.items() for number in numbers)
        firsts, ends = await self._combined(self._read_bounds, parts, leader)
        return [Log(*part, leader, _offset_in(firsts[part]), _offset_in(ends[part])) for part in parts]

    async def _read_bounds(self, parts: Sequence[tuple[str, int]], leader: int) -> Sequence[_OffsetReplies]:
        partitions = _by_leader((leader, *part) for part in parts)[leader]
        # A broker answers the requests of a connection in order, so no start offset is newer than its end offset.
        return await map_concurrently(partial(self._offsets, leader, partitions), (EARLIEST, LATEST))

    @_with_retries
    async def only_log(self, topic: str) -> Log:
        """Return the log of a topic with one partition, as soon as it has a leader."""
        if logs := await self.logs(topic, [0]):
            return logs[0]
        raise LeaderNotAvailableError(f"topic '{topic}' has no leader")

    async def read_page(self, log: Log, offset: int, max_bytes: int) -> Page:
        """Like `peek` on the `only_log` of a topic, but follow a change of its leader and verify the checksums."""
        with suppress(KafkaError, OSError):  # a lasting error is raised after the lookup
            return await self._combined(self._read_page, (), log, offset, max_bytes)
        return await self._look_up_and_read_page(log.topic, offset, max_bytes)

    @_with_retries
    async def _look_up_and_read_page(self, topic: str, offset: int, max_bytes: int) -> Page:
        return await self._read_page((), await self.only_log(topic), offset, max_bytes)

    async def _read_page(self, _: object, log: Log, offset: int, max_bytes: int) -> Page:
        if offset < log.first:
            return (), log.first

        data = await self.read_batches(log, offset, max_bytes)
        if not data:
            raise LeaderNotAvailableError(f"the leader does not serve offset {offset} of topic '{log.topic}' yet")
        if not all(batch.validate_crc() for batch in batches_in(data)):
            raise CorruptRecordException(f"invalid checksum after offset {offset} of topic '{log.topic}'")
        return parse_page(data, offset)

    async def offsets_at(self, logs: Sequence[Log], timestamp: int) -> dict[Log, int]:
        """Return each log's first offset at or after a time in Unix milliseconds, or its end. This is not retried."""
        found: _OffsetReplies = {}
        for leader, partitions in _by_leader((log.leader, log.topic, log.partition) for log in logs).items():
            found |= await self._offsets(leader, partitions, timestamp)

        offsets = {log: _offset_in(found[log.topic, log.partition]) for log in logs}
        return {log: log.end if offset < 0 else min(offset, log.end) for log, offset in offsets.items()}

    async def _offsets(self, leader: int, partitions: Mapping[str, Sequence[int]], which: int) -> _OffsetReplies:
        response = await self._send(offsets_request(partitions, which), leader)
        return {
            (topic, number): (code, offset) for topic, parts in response.topics for number, code, *_, offset in parts
        }

    async def peek(self, log: Log, offset: int, max_bytes: int) -> Page:
        """Fetch records from `offset` on, in whole batches: about `max_bytes` of them, and at least one batch.

        The request is not retried, because the partition's leader may have changed.
        """
        return parse_page(await self.read_batches(log, offset, max_bytes), offset)

    async def read_batches(self, log: Log, offset: int, max_bytes: int) -> bytes:
        """Return the undecoded batches that `peek` decodes."""
        request = fetch_request(log.topic, log.partition, offset, max_bytes)
        ((_, ((_, code, *_, data),)),) = (await self._send(request, log.leader)).topics
        _check(code)
        return bytes(data or b"")

    async def append(self, log: Log, records: Sequence[RecordFields]) -> None:
        """Append records as one batch, and wait until all in-sync replicas have it.

        The request is not retried, so it needs no idempotent producer. After an error, the batch may be stored or not.
        """
        timeout = int(self._settings.request_timeout_seconds * 1000)
        request = ProduceRequest(None, ALL_REPLICAS, timeout, [(log.topic, [(log.partition, build_batch(records))])])
        ((_, ((_, code, *_),)),) = (await self._send(request, log.leader)).topics
        _check(code)

    # --- settings and brokers --------------------------------------------------------------------------------------

    async def topic_settings(self, topic: str, *, overrides_only: bool = False) -> dict[str, str]:
        """Return a topic's effective configs, or with `overrides_only` just its topic-level overrides."""
        entries = await self._settings_of(topic, ConfigResourceType.TOPIC)
        return {entry[0]: entry[1] for entry in entries if not overrides_only or entry[3] == SET_ON_TOPIC}

    async def broker_settings(self, number: int) -> dict[str, str | None]:
        """Return a broker's effective configs. A sensitive or unset value is None."""
        entries = await self._settings_of(str(number), ConfigResourceType.BROKER)
        return {entry[0]: entry[1] for entry in entries}

    @_with_retries
    async def _settings_of(self, name: str, kind: ConfigResourceType) -> Sequence[Sequence[Any]]:
        if kind is ConfigResourceType.TOPIC:
            found = await self._combined(self._read_configs, [name], kind)
        else:  # each broker answers for itself, and one may be down
            found = await self._read_configs([name], kind)

        code, entries = found[name]
        _check(code)
        return entries

    async def _read_configs(
        self, names: Sequence[str], kind: ConfigResourceType
    ) -> Mapping[str, tuple[int, Sequence[Sequence[Any]]]]:
        (response,) = await self._client.describe_configs([ConfigResource(kind, name) for name in names])
        return {name: (code, entries) for code, _, _, name, entries in response.resources}

    @_with_retries
    async def brokers(self) -> Sequence[Broker]:
        """Return the live brokers, sorted by id."""
        found = (await self._send(MetadataRequest([]))).to_object()["brokers"]
        brokers = [Broker(broker["node_id"], broker["rack"] or None) for broker in found]
        return sorted(brokers, key=lambda broker: broker.number)

    @_with_retries
    async def cluster_id(self) -> str:
        """Return the id of the cluster, which need not be unique."""
        return str((await self._send(MetadataRequest([]))).cluster_id)

    # --- ACLs ------------------------------------------------------------------------------------------------------

    async def describe_access(self, topics: Sequence[str]) -> tuple[Mapping[str, TopicAccess], Operations]:
        """Return this user's access to each of these topics, and its authorized operations on the cluster."""
        try:
            return await self._describe_access(topics)
        except NotImplementedError:  # the broker does not support this version of the request
            counts = await self.partition_counts(topics)
            access = {name: TopicAccess(name in counts, "", ALL_OPERATIONS, counts.get(name, 0)) for name in topics}
            return access, ALL_OPERATIONS

    @_with_retries
    async def _describe_access(self, topics: Sequence[str]) -> tuple[Mapping[str, TopicAccess], Operations]:
        access, cluster = await self._combined(self._read_access, topics)
        return {topic: access[topic] for topic in topics}, cluster

    async def _read_access(self, topics: Sequence[str]) -> tuple[Mapping[str, TopicAccess], Operations]:
        return parse_topic_access(await self._send(TopicAccessRequest(topics)))

    @_with_retries
    async def group_operations(self, group: str) -> Operations:
        """Return this user's authorized operations on a consumer group, given by its `group_id`."""
        try:
            found = await self._describe_group(group)
        except GroupAuthorizationFailedError:
            return Operations()
        except NotImplementedError:
            return ALL_OPERATIONS
        return parse_operations(found[-1])

    # --- groups ----------------------------------------------------------------------------------------------------

    async def _coordinator(self, group: str) -> int:
        """Return a group's last known coordinator. A former one refuses requests, and any error clears the cache."""
        if group not in self._coordinators:
            self._coordinators[group] = await self._combined(self._find_coordinator, (), group)
        return self._coordinators[group]

    async def _find_coordinator(self, _: object, group: str) -> int:
        return int(await self._client.find_coordinator(group))

    async def _describe_group(self, group: str) -> Sequence[Any]:
        found = (await self._combined(self._read_groups, [group], await self._coordinator(group)))[group]
        _check(found[0])
        return found

    async def _read_groups(self, groups: Sequence[str], coordinator: int) -> Mapping[str, Sequence[Any]]:
        return {found[1]: found for found in (await self._send(GroupAccessRequest(groups), coordinator)).groups}

    @_with_retries
    async def groups(self) -> set[str]:
        """Return the ids of the consumer groups that have offsets or members and are visible to this user."""
        brokers = [broker.nodeId for broker in client_of(self._client).cluster.brokers()]
        listings = await map_concurrently(lambda broker: self._client.list_consumer_groups([broker]), brokers)
        return {group[0] for group in chain.from_iterable(listings)}

    @_with_retries
    async def members(self, group: str, topic: str) -> Sequence[MemberStatus]:
        """Return the members of a consumer group, each with its assigned partitions of the topic."""
        *_, members, _ = await self._describe_group(group)
        return sorted(parse_members(members, topic), key=lambda member: member.name)

    @_with_retries
    async def delete_group(self, group: str) -> bool:
        """Delete a consumer group with its offsets, and return whether it existed. Raises `NonEmptyGroup`."""
        response = await self._send(DeleteGroupsRequest([group]), await self._client.find_coordinator(group))
        ((_, code),) = response.results
        if code == GroupIdNotFound.errno:
            return False
        _check(code)
        return True

    @_with_retries
    async def commits(
        self, group: str, topic: str, partitions: Sequence[int], *, stable: bool = False
    ) -> dict[int, tuple[int, str]]:
        """Return a consumer group's committed offset and metadata for each partition that has a commit.

        Just after a failover, the answer can lack the latest commits. With `stable` it cannot, but may have to wait for
        the coordinator's replicas. A caller that resumes from the offsets or overwrites them needs that.
        """
        if stable:
            coordinator = await self._client.find_coordinator(group)
            request = StableOffsetsRequest(group, topic, partitions)
        else:
            coordinator = await self._coordinator(group)
            request = OffsetFetchRequest(group, [(topic, list(partitions))])
        return parse_commits(await self._send(request, coordinator))

    async def committed(self, group: str, topic: str, partitions: Sequence[int]) -> dict[int, int]:
        """Return a consumer group's committed offset for each partition that has a commit."""
        commits = await self.commits(group, topic, partitions)
        return {partition: offset for partition, (offset, _) in commits.items()}


async def _read_once(
    key: tuple[Callable[..., Awaitable[object]], tuple[Hashable, ...]], calls: Sequence[Iterable[Hashable]]
) -> Sequence[object]:
    read, arguments = key
    return [await read(list(dict.fromkeys(chain.from_iterable(calls))), *arguments)] * len(calls)


def _offset_in(reply: tuple[int, int]) -> int:
    code, offset = reply
    _check(code)
    return offset


def _partition(
    _: int, number: int, leader: int, replicas: list[int], in_sync: list[int], *_offline: object
) -> Partition:
    return Partition(number, leader, tuple(replicas), tuple(in_sync))


def _by_leader(partitions: Iterable[tuple[int, str, int]]) -> dict[int, dict[str, list[int]]]:
    """Group the numbers of partitions, each given with its leader and topic. Omit those without a leader."""
    grouped: dict[int, dict[str, list[int]]] = {}
    for leader, topic, number in partitions:
        if leader >= 0:
            grouped.setdefault(leader, {}).setdefault(topic, []).append(number)
    return grouped


def _check(code: int) -> None:
    if code:
        raise for_code(code)()


@asynccontextmanager
async def open_admin(settings: KafkaSettings, *, is_shared: bool = False) -> AsyncIterator[Admin]:
    """Open an admin client for the duration of the block. A long-lived user should call `shared_admin` instead.

    Args:
        settings: The cluster's settings.
        is_shared: Whether to send slow requests on separate connections, so that they do not hold up other users.

    Raises:
        BrokerUnavailable: The cluster is unreachable.
        NotPermitted: The user is not authorized.
    """
    client = AIOKafkaAdminClient(**settings.connection())
    admin = Admin(client, settings)
    if is_shared:
        SlowRequests(client_of(client))

    try:
        try:
            await start_whole(client.start(), partial(_close, client), "an admin client")
        except UNREACHABLE as error:
            raise await unreachable(settings, error) from error
        yield admin
    finally:
        await close_in_time(admin.close(), "an admin client")


async def _close(client: AIOKafkaAdminClient) -> None:
    connections = client_of(client)  # aiokafka's `close` misses connections that a concurrent start opens later
    await close_with_connections(connections.close(), connections)
