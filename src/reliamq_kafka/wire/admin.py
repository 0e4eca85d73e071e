"""Asks a Kafka cluster about its topics, settings, rights and groups, and changes its topics.

The admin client of aiokafka raises nothing for an error inside an answer, and asks a broker chosen by chance, which may
be dead.  Here every error code is checked, and a question without an answer is asked again for half a minute.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial, wraps
from itertools import chain
from typing import Any, Concatenate, ParamSpec, TypeVar

from aiokafka import TopicPartition
from aiokafka.admin import AIOKafkaAdminClient, NewTopic, RecordsToDelete
from aiokafka.admin.config_resource import ConfigResource, ConfigResourceType
from aiokafka.errors import (
    GroupAuthorizationFailedError,
    InvalidTopicError,
    KafkaError,
    TopicAlreadyExistsError,
    UnknownTopicOrPartitionError,
    for_code,
)
from aiokafka.protocol.commit import OffsetFetchRequest
from aiokafka.protocol.metadata import MetadataRequest

from reliamq.parts.closing import close_in_time, start_whole
from reliamq.spi import BrokerUnavailable, ConfigurationError, MemberStatus
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.concurrency import map_concurrently
from reliamq_kafka.wire.connecting import UNREACHABLE, unreachable
from reliamq_kafka.wire.failover import Failover
from reliamq_kafka.wire.peeking import END, FIRST, Page, ask_for_offsets, ask_for_records, members_in, page_in
from reliamq_kafka.wire.private import ask, client_of, close_whole
from reliamq_kafka.wire.rights import EVERYTHING, AskGroup, AskTopics, Operations, Seen, operations_in, topics_in

__all__ = ["HEARD_SECONDS", "Admin", "Broker", "Log", "Partition", "group_id", "open_admin"]

P = ParamSpec("P")
T = TypeVar("T")
PAUSE_SECONDS = 0.2
HEARD_SECONDS = 5.0
"""How many seconds it may take until a broker hears of a topic that exists."""
ATTEMPTS_SECONDS = 30.0
SET_ON_TOPIC = 1
"""Kafka's ConfigSource of a value that was set on the topic itself."""


def group_id(topic: str, group: str) -> str:
    """Return Kafka's name for one group on one topic: `group@topic`."""
    # On each topic a group is a Kafka group of its own.  So a rebalance on one topic does not stop the others, and the
    # group's first offsets on a new topic can be stored while it works on others.  No topic's name can contain `@`
    return f"{group}@{topic}"


@dataclass(frozen=True, slots=True)
class Partition:
    """One partition of a topic, and the numbers of the brokers that have it."""

    number: int
    leader: int  # -1 if there is none
    replicas: tuple[int, ...]
    in_sync: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Log:
    """The log of one partition, on the broker that leads it.  It has the offsets from `first` to before `end`."""

    topic: str
    partition: int
    leader: int
    first: int
    end: int


@dataclass(frozen=True, slots=True)
class Broker:
    number: int
    rack: str | None  # where it stands, for example a zone; None if that is not configured


def _patiently(
    question: Callable[Concatenate[Admin, P], Awaitable[T]],
) -> Callable[Concatenate[Admin, P], Awaitable[T]]:
    """Make a method of `Admin` ask again until the cluster answers, for up to half a minute."""

    @wraps(question)
    async def answer(self: Admin, /, *about: P.args, **options: P.kwargs) -> T:
        deadline = time.monotonic() + ATTEMPTS_SECONDS
        while True:
            # A fenced broker would answer with old leaders, log ends and committed offsets.
            await self._failover.refresh()
            try:
                return await question(self, *about, **options)
            except (KafkaError, OSError) as error:  # a TimeoutError is an OSError
                if isinstance(error, KafkaError) and not error.retriable:  # a final refusal
                    raise
                if time.monotonic() > deadline:
                    raise self.unavailable(f"no answer: {error!r}") from error
            await asyncio.sleep(PAUSE_SECONDS)

    return answer


class Admin:
    """Asks a Kafka cluster, and changes its topics.

    Each method raises BrokerUnavailable if nobody answers in time, and KafkaError if the cluster refuses.
    """

    def __init__(self, client: AIOKafkaAdminClient, settings: KafkaSettings) -> None:
        self._client, self._settings = client, settings
        self._failover = Failover(client_of(client), needs_topics=False)

    def unavailable(self, detail: str) -> BrokerUnavailable:
        return BrokerUnavailable(self._settings.url, detail)

    # --- topics ----------------------------------------------------------------------------------------------------

    async def partitions(self, topic: str, *, patience: float = 0.0) -> Sequence[Partition] | None:
        """Return a topic's partitions, sorted by number; None if it is still missing after `patience` seconds."""
        # A broker hears late of a new topic, and one that has just started with ZooKeeper knows none for a moment
        deadline = time.monotonic() + patience
        while True:
            found = await self._partitions(topic)
            if found is not None or time.monotonic() >= deadline:
                return found
            await asyncio.sleep(PAUSE_SECONDS)

    @_patiently
    async def _partitions(self, topic: str) -> Sequence[Partition] | None:
        (found,) = await self._described([topic])
        if for_code(found["error_code"]) is UnknownTopicOrPartitionError:
            return None
        _check(found["error_code"])
        parts = [
            Partition(each["partition"], each["leader"], tuple(each["replicas"]), tuple(each["isr"]))
            for each in found["partitions"]
        ]
        return sorted(parts, key=lambda part: part.number)

    async def led(self, topic: str) -> set[int]:
        """Return the numbers of the partitions that have a leader."""
        # If the client is asked about one without a leader, it cannot tell where any partition begins or ends
        return {part.number for part in await self.partitions(topic) or () if part.leader >= 0}

    async def led_partitions(self, topic: str) -> Sequence[Partition]:
        """Wait until every partition of a topic has a leader, and return the partitions.  Raises BrokerUnavailable."""
        deadline = time.monotonic() + ATTEMPTS_SECONDS
        while True:
            parts = await self.partitions(topic)
            if parts and all(part.leader >= 0 for part in parts):  # a new topic may be missing at first
                return parts
            if time.monotonic() > deadline:
                raise self.unavailable(f"a partition of topic {topic} has no leader: {parts}")
            await asyncio.sleep(PAUSE_SECONDS)

    @_patiently
    async def partition_counts(self, topics: Sequence[str]) -> dict[str, int]:
        """Return how many partitions each topic has, without topics that do not exist or that this user may not see."""
        found = await self._described(topics) if topics else ()
        return {each["topic"]: len(each["partitions"]) for each in found if not each["error_code"]}

    async def _described(self, topics: Sequence[str]) -> Sequence[dict[str, Any]]:
        # With the client's own question a broker with auto.create.topics.enable would create the topics
        question = MetadataRequest(list(topics), allow_auto_topic_creation=False)
        return (await ask(self._client, question)).to_object()["topics"]  # type: ignore[no-any-return]

    @_patiently
    async def create(self, topic: NewTopic) -> bool:
        """Create a topic unless it exists, and return whether this call created it.

        If an answer of the cluster is lost, this returns False although it may have created the topic.
        Raises ConfigurationError if Kafka does not allow the name, and KafkaError if the cluster refuses anything else.
        """
        answer = await self._client.create_topics([topic])
        _, code, reason, *_ = answer.topic_errors[0]
        if for_code(code) is InvalidTopicError:
            raise ConfigurationError(f"topic '{topic.name}': Kafka refuses the name: {reason}")
        if for_code(code) is TopicAlreadyExistsError:
            return False
        _check(code)
        return True

    @_patiently
    async def delete_before(self, topic: str, offsets: Mapping[int, int]) -> dict[int, int]:
        """Remove the records below these offsets, and return the first offset that each partition still has.

        Raises KafkaError if the cluster refuses that; some records may be removed then.
        """
        wanted = {TopicPartition(topic, number): RecordsToDelete(offset) for number, offset in offsets.items()}
        return {part.partition: low for part, low in (await self._client.delete_records(wanted)).items()}

    # --- logs ------------------------------------------------------------------------------------------------------

    @_patiently
    async def logs(self, topic: str, only: Collection[int] | None = None) -> Sequence[Log]:
        """Return the logs of those partitions of a topic that have a leader; none if there is no such topic.

        Args:
            topic: The topic.
            only: The partitions of interest; by default all.
        """
        parts = [part for part in await self.partitions(topic) or () if only is None or part.number in only]

        async def logs_led_by(leader: int) -> Sequence[Log]:
            return await self.logs_on(leader, topic, [part.number for part in parts if part.leader == leader])

        leaders = {part.leader for part in parts} - {-1}
        return list(chain.from_iterable(await map_concurrently(logs_led_by, leaders)))

    async def logs_on(self, leader: int, topic: str, numbers: Sequence[int]) -> Sequence[Log]:
        """Return the logs of partitions that one broker leads. The request is not retried."""
        first, end = [await self._offsets(leader, ask_for_offsets(topic, numbers, one)) for one in (FIRST, END)]
        return [Log(topic, number, leader, first[number], end[number]) for number in numbers]

    async def _offsets(self, leader: int, question: Any) -> dict[int, int]:
        ((_, partitions),) = (await ask(self._client, question, leader)).topics
        for _, code, *_ in partitions:
            _check(code)
        return {number: offset for number, *_, offset in partitions}

    async def peek(self, log: Log, offset: int, most_bytes: int) -> Page:
        """Return the records of a log from an offset on: whole batches of about `most_bytes`, and at least one.

        This asks only once, because another broker may lead the partition by now.
        """
        return page_in(await self.read_batches(log, offset, most_bytes), offset)

    async def read_batches(self, log: Log, offset: int, most_bytes: int) -> bytes:
        """Return the undecoded batches that `peek` decodes."""
        question = ask_for_records(log.topic, log.partition, offset, most_bytes)
        ((_, ((_, code, *_, data),)),) = (await ask(self._client, question, log.leader)).topics
        _check(code)
        return bytes(data or b"")

    # --- settings and brokers --------------------------------------------------------------------------------------

    async def topic_settings(self, topic: str, *, its_own: bool = False) -> dict[str, str]:
        """Return the settings that a topic has in effect.  its_own: only those that were set on the topic itself."""
        entries = await self._settings_of(ConfigResource(ConfigResourceType.TOPIC, topic))
        return {entry[0]: entry[1] for entry in entries if not its_own or entry[3] == SET_ON_TOPIC}

    async def broker_settings(self, number: int) -> dict[str, str | None]:
        """Return the settings that a broker has in effect; None for a value that is secret or not set."""
        entries = await self._settings_of(ConfigResource(ConfigResourceType.BROKER, str(number)))
        return {entry[0]: entry[1] for entry in entries}

    @_patiently
    async def _settings_of(self, resource: ConfigResource) -> Sequence[Sequence[Any]]:
        (answer,) = await self._client.describe_configs([resource])
        code, _, _, _, entries = answer.resources[0]
        _check(code)
        return entries  # type: ignore[no-any-return]  # the client has no types

    @_patiently
    async def brokers(self) -> Sequence[Broker]:
        """Return the brokers of the cluster that are running, sorted by number."""
        found = (await ask(self._client, MetadataRequest([]))).to_object()["brokers"]
        brokers = [Broker(one["node_id"], one["rack"] or None) for one in found]
        return sorted(brokers, key=lambda broker: broker.number)

    # --- rights ----------------------------------------------------------------------------------------------------

    async def seen(self, topics: Sequence[str]) -> tuple[Mapping[str, Seen], Operations]:
        """Return what this user can see of these topics and may do with them, and what it may do with the cluster."""
        try:
            return await self._seen(topics)
        except NotImplementedError:  # the broker is too old for the question
            counts = await self.partition_counts(topics)
            return {name: Seen(name in counts, "", EVERYTHING) for name in topics}, EVERYTHING

    @_patiently
    async def _seen(self, topics: Sequence[str]) -> tuple[Mapping[str, Seen], Operations]:
        return topics_in(await ask(self._client, AskTopics(topics)))

    @_patiently
    async def may_with_group(self, group: str) -> Operations:
        """Return what this user may do with a consumer group.  group: its name on Kafka, from `group_id`."""
        try:
            coordinator = await self._client.find_coordinator(group)
            answer = await ask(self._client, AskGroup(group), coordinator)
            _check(answer.groups[0][0])
        except GroupAuthorizationFailedError:
            return Operations()
        except NotImplementedError:
            return EVERYTHING
        return operations_in(answer.groups[0][-1])

    # --- groups ----------------------------------------------------------------------------------------------------

    @_patiently
    async def groups(self) -> set[str]:
        """Return Kafka's names of the groups that have offsets or members and that this user may see."""
        return {group[0] for group in await self._client.list_consumer_groups()}

    @_patiently
    async def members(self, group: str, topic: str) -> Sequence[MemberStatus]:
        """Return the members of a group (its `group_id`), each with its partitions of the topic."""
        answer = await ask(self._client, AskGroup(group), await self._client.find_coordinator(group))
        code, *_, members, _ = answer.groups[0]
        _check(code)
        return sorted(members_in(members, topic), key=lambda member: member.name)

    @_patiently
    async def commits(self, group: str, topic: str, partitions: Sequence[int]) -> dict[int, tuple[int, str]]:
        """Return the offset and metadata that a group (its `group_id`) committed for each partition, if any."""
        coordinator = await self._client.find_coordinator(group)
        # The client's own method overlooks an error of the whole answer, which then looks like "no offsets"
        answer = await ask(self._client, OffsetFetchRequest(group, [(topic, list(partitions))]), coordinator)
        _check(answer.error_code)
        found = [each for of_topic, each in answer.topics if of_topic == topic]
        for _, _, _, code in chain.from_iterable(found):
            _check(code)
        return {number: (at, note or "") for number, at, note, _ in chain.from_iterable(found) if at >= 0}

    async def committed(self, group: str, topic: str, partitions: Sequence[int]) -> dict[int, int]:
        """Return the offset that a group (its `group_id`) committed for each partition, if any."""
        commits = await self.commits(group, topic, partitions)
        return {partition: offset for partition, (offset, _) in commits.items()}


def _check(code: int) -> None:
    if code:
        raise for_code(code)()


@asynccontextmanager
async def open_admin(settings: KafkaSettings) -> AsyncIterator[Admin]:
    """Open an admin client for the block, and close it at its end.  Raises BrokerUnavailable, NotPermitted."""
    client = AIOKafkaAdminClient(**settings.connection())
    admin = Admin(client, settings)
    try:
        try:
            await start_whole(client.start(), partial(_close, client), "an admin client")
        except UNREACHABLE as error:
            raise await unreachable(settings, error) from error
        yield admin
    finally:
        await close_in_time(_close(client), "an admin client")


async def _close(client: AIOKafkaAdminClient) -> None:
    connections = client_of(client)  # the client's own `close` misses those that a start makes afterwards
    await close_whole(connections.close(), connections)
