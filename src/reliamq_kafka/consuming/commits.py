"""Commits how far a member has come on its partitions, in one request at a time.

Callers that ask at the same time share one request.  Nothing is written for a partition of another member.

A restored cluster may still know the member, and would accept offsets that skip its unfinished messages. So after each
reconnection to the coordinator, nothing is committed until the stored offsets are compared with the expected ones.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Mapping, MutableMapping
from dataclasses import replace

from aiokafka import AIOKafkaConsumer, TopicPartition
from aiokafka.errors import CommitFailedError, IllegalStateError, KafkaError, OffsetMetadataTooLargeError
from aiokafka.structs import OffsetAndMetadata

from reliamq.spi import BrokerUnavailable
from reliamq_kafka.consuming.window import PartitionWindow, now
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin
from reliamq_kafka.wire.anchors import Anchor
from reliamq_kafka.wire.consumers import bounded
from reliamq_kafka.wire.private import (
    CoordinatorReconnected,
    commit_only_on,
    connect_to_coordinator,
    coordinator_connection,
    generation_of,
)
from reliamq_kafka.wire.progress import MAX_CHARACTERS, encode

__all__ = ["Commits", "NoLongerMember"]

logger = logging.getLogger("reliamq.kafka")
NONE = -2
"""A member's generation while it is in no group.  With -1 instead, Kafka lets anybody commit for an empty group."""
PARTITIONS_AT_ONCE = 100
"""The most partitions in one commit, because Kafka refuses one of more than a megabyte (`message.max.bytes`)."""


class NoLongerMember(Exception):  # it is news, not an error: others get again what this member did not commit
    """Raised if this member is out of its group, or the group has distributed the partitions anew."""


class Commits:
    """Commits how far one member of a group has come on the partitions of one topic.

    Args:
        anchor: Returns the anchor to store with a partition's offset.
        reopen: Called with the partitions whose stored offsets are not the expected ones. It must drop their windows.
    """

    def __init__(
        self,
        admin: Admin,
        settings: KafkaSettings,
        topic: str,
        group: str,
        windows: MutableMapping[int, PartitionWindow],
        *,
        anchor: Callable[[int], Anchor | None],
        reopen: Callable[[Collection[int]], None],
    ) -> None:
        self._admin = admin
        self._anchor = anchor
        self._reopen = reopen
        self._settings, self._topic, self._group, self._windows = settings, topic, group, windows
        self.consumer: AIOKafkaConsumer | None = None  # None while the member is out of its group
        # The number that Kafka gave the group when this member got its partitions.  Under a later number nothing is
        # committed, because that could undo the work of other members
        self.generation = NONE
        self.allowed = asyncio.Event()  # cleared while the group distributes its partitions; commits wait for it
        self.clean = False  # True: no handler is running, so what is still delivered is committed as never delivered
        self._longest = MAX_CHARACTERS
        self._written: dict[int, tuple[int, str]] = {}
        self._waiting: list[asyncio.Future[None]] = []
        self._asked = asyncio.Event()
        # By partition: the last commit that is known to be stored, and later ones that are in doubt.
        self._expected: dict[int, set[tuple[int, str] | None]] = {}
        self._verified_connection: object = None
        self._verifying = asyncio.Lock()

    def attach(self, consumer: AIOKafkaConsumer) -> None:
        """Commit through a consumer that has just joined the group."""
        commit_only_on(consumer, lambda: self._verified_connection)
        self.consumer = consumer

    def expect(self, partition: int, commit: tuple[int, str] | None) -> None:
        """Remember the stored offset and metadata from which a partition's new window starts."""
        self._expected[partition] = {commit}
        self._verified_connection = None

    async def verify(self) -> None:
        """If the coordinator connection is new, reopen the partitions whose stored offsets have changed.

        Raises:
            BrokerUnavailable: The stored offsets could not be read.
        """
        async with self._verifying:
            while (connection := self._unverified_connection()) is not None:
                windows = dict(self._windows)
                expected = {number: set(self._expected[number]) for number in windows}
                what = f"reading the offsets of group {self._group}"
                async with bounded(self._settings, what, self._settings.request_timeout_seconds):
                    stored = await self._admin.commits(self._group, self._topic, list(windows)) if windows else {}
                if windows != self._windows:
                    continue

                if changed := sorted(number for number in windows if stored.get(number) not in expected[number]):
                    text = "group %s: the committed offsets of partitions %s changed while disconnected; resuming there"
                    logger.warning(text, self._group, changed)
                    self._reopen(changed)
                self._verified_connection = connection

    def _unverified_connection(self) -> object | None:
        connection = None if self.consumer is None else coordinator_connection(self.consumer)
        return None if connection is self._verified_connection else connection

    def wrote(self, partition: int, commit: tuple[int, str] | None) -> bool:
        """Return whether this member's last commit for the partition was `commit`, an offset and its metadata."""
        return commit is not None and self._written.get(partition) == commit

    def forget(self, partitions: Iterable[int]) -> None:
        """Forget what this member committed for partitions that it has lost."""
        for partition in partitions:
            self._written.pop(partition, None)

    async def commit(self) -> None:
        """Commit the progress on all partitions of this member, and return when the broker has stored it.

        Raises NoLongerMember, BrokerUnavailable.
        """
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(done)
        self.ask()
        await done  # if this is cancelled, the commit may be stored, which does no harm

    def ask(self) -> None:
        """Have the progress committed soon, without waiting for it."""
        self._asked.set()

    async def run(self) -> None:
        """Commit whenever somebody asks for it, until cancelled."""
        try:
            while True:
                await self._asked.wait()
                await self.allowed.wait()
                self._asked.clear()
                count, error = len(self._waiting), None
                try:
                    await self._write()
                except (NoLongerMember, BrokerUnavailable) as failure:
                    error = failure
                except Exception as failure:  # a bug here or in the client: nobody may wait for ever
                    logger.exception("a commit of group %s failed", self._group)
                    error = BrokerUnavailable(self._settings.url, f"a commit failed: {failure!r}")
                waiting, self._waiting = self._waiting[:count], self._waiting[count:]
                _tell(waiting, error)
        finally:
            _tell(self._waiting, BrokerUnavailable(self._settings.url, "closed before it was committed"))

    async def _write(self) -> None:
        while True:
            self._current_consumer()
            await self.verify()

            consumer = self._current_consumer()
            try:
                return await self._write_progress(consumer)
            except CoordinatorReconnected:
                what = f"connecting to the coordinator of group {self._group}"
                async with bounded(self._settings, what, self._settings.request_timeout_seconds):
                    await connect_to_coordinator(consumer)

    def _current_consumer(self) -> AIOKafkaConsumer:
        """Return the member's consumer, or raise NoLongerMember if the group has rebalanced."""
        if self.consumer is None or self.generation != generation_of(self.consumer):
            self._lose()
            raise NoLongerMember
        return self.consumer

    async def _write_progress(self, consumer: AIOKafkaConsumer) -> None:
        windows, clean = dict(self._windows), self.clean
        progress = {
            number: replace(window.progress(now(), closing=clean), anchor=self._anchor(number))
            for number, window in windows.items()
        }
        versions = {number: window.version for number, window in windows.items()}
        texts = {number: (one.offset, encode(one, self._longest)) for number, one in progress.items()}
        news = [
            (TopicPartition(self._topic, number), OffsetAndMetadata(*text))
            for number, text in texts.items()
            if self._written.get(number) != text
        ]
        for part, _ in news:
            self._expected[part.partition].add(texts[part.partition])
        for start in range(0, len(news), PARTITIONS_AT_ONCE):
            await self._send(consumer, dict(news[start : start + PARTITIONS_AT_ONCE]))
        for number, window in windows.items():
            window.limit, window.written = progress[number].limit, versions[number]
            if self._windows.get(number) is window:
                self._written[number] = texts[number]
        for part, _ in news:
            if self._windows.get(part.partition) is windows[part.partition]:
                self._expected[part.partition] = {texts[part.partition]}

    def _lose(self) -> None:
        self._windows.clear()
        self._written.clear()

    async def _send(self, consumer: AIOKafkaConsumer, news: Mapping[TopicPartition, OffsetAndMetadata]) -> None:
        """Commit these offsets within a limited time.  Raises NoLongerMember, BrokerUnavailable."""
        sending = asyncio.ensure_future(consumer.commit(news))
        try:
            finished, _ = await asyncio.wait({sending}, timeout=self._settings.request_timeout_seconds)
            if not finished:  # the offsets may be committed all the same
                raise BrokerUnavailable(self._settings.url, f"a commit of group {self._group} was not answered")
            sending.result()
        except (CommitFailedError, IllegalStateError) as error:
            self._lose()
            raise NoLongerMember from error
        except OffsetMetadataTooLargeError as error:
            self._longest //= 2  # for the next attempt to settle
            why = "the brokers' offset.metadata.max.bytes is below 4096: fewer attempts are kept over crashes"
            raise BrokerUnavailable(self._settings.url, f"group {self._group}: {why}") from error
        except KafkaError as error:
            raise BrokerUnavailable(self._settings.url, f"group {self._group} cannot commit: {error!r}") from error
        finally:
            sending.cancel()


def _tell(waiting: Iterable[asyncio.Future[None]], error: Exception | None) -> None:
    for answer in waiting:
        if not answer.done() and error is None:
            answer.set_result(None)
        elif not answer.done() and error is not None:
            answer.set_exception(error)
