"""Commits a consumer's progress on its partitions, one request at a time.

Concurrent callers share one request. Nothing is committed for a partition that belongs to another consumer.

A restored cluster may still know the member, and would accept offsets that skip its unfinished messages. So after each
reconnection to the coordinator, nothing is committed until the stored offsets are compared with the expected ones.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Mapping, MutableMapping
from dataclasses import replace

from aiokafka import TopicPartition
from aiokafka.errors import CommitFailedError, IllegalStateError, KafkaError, OffsetMetadataTooLargeError
from aiokafka.structs import OffsetAndMetadata

from reliamq.spi import BrokerUnavailable
from reliamq_kafka.consuming.window import PartitionWindow, now
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin
from reliamq_kafka.wire.anchors import Anchor
from reliamq_kafka.wire.consumers import bounded
from reliamq_kafka.wire.private.consumer import Consumer, CoordinatorReconnected
from reliamq_kafka.wire.private.coordinator import connect_to_coordinator, coordinator_connection, generation_of
from reliamq_kafka.wire.progress import MAX_CHARACTERS, encode

__all__ = ["MembershipLost", "OffsetCommitter"]

logger = logging.getLogger("reliamq.kafka")
NO_GENERATION = -2
"""The generation of a consumer outside its group. Not -1, with which Kafka accepts any commit for an empty group."""
MAX_COMMIT_PARTITIONS = 100
"""The maximum number of partitions in a commit, because Kafka refuses one over a megabyte (`message.max.bytes`)."""


class MembershipLost(Exception):
    """The consumer has left its group, or the group has rebalanced.

    This is not an error: the new owners receive the uncommitted messages again.
    """


class OffsetCommitter:
    """Commits the progress of one consumer on the partitions of one topic.

    Args:
        anchor: Returns the anchor to store with a partition's offset.
        reopen: Called with the partitions whose stored offsets are not the expected ones. It must drop their windows.

    Attributes:
        consumer: None while the consumer is not in its group.
        generation: The group's generation when this consumer got its partitions. Nothing is committed in a later
            generation, because that could undo the progress of other consumers.
        allowed: Cleared during a rebalance. Commits wait for it.
        clean: True if no handler is running, so that unsettled deliveries are committed as never delivered.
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
        self._settings = settings
        self._topic = topic
        self._group = group
        self._windows = windows
        self.consumer: Consumer | None = None
        self.generation = NO_GENERATION
        self.allowed = asyncio.Event()
        self.clean = False

        self._max_metadata_length = MAX_CHARACTERS
        self._written: dict[int, tuple[int, str]] = {}
        self._waiting: list[asyncio.Future[None]] = []
        self._requested = asyncio.Event()
        # By partition: the last commit that is known to be stored, and later ones that are in doubt.
        self._expected: dict[int, set[tuple[int, str] | None]] = {}
        self._verified_connection: object = None
        self._verifying = asyncio.Lock()
        self._writing = asyncio.Lock()

    def attach(self, consumer: Consumer) -> None:
        """Commit through a consumer that has just joined the group."""
        consumer.commit_connection = lambda: self._verified_connection
        self.consumer = consumer

    def expect(self, partition: int, commit: tuple[int, str] | None, connection: object) -> None:
        """Remember the stored offset and metadata from which a partition's new window starts.

        Args:
            partition: The number of the partition.
            commit: The offset and metadata.
            connection: The consumer's connection to the coordinator before they were read.
        """
        self._expected[partition] = {commit}
        if connection is not self._verified_connection:
            self._verified_connection = None

    async def suspend(self) -> None:
        """Hold back further commits until `resume`, and wait for the one in flight."""
        # A commit behind a JoinGroup request has an outdated generation, which costs the consumer its partitions.
        self.allowed.clear()
        async with self._writing:
            pass

    def resume(self, generation: int) -> None:
        """Commit in this generation of the group."""
        self.generation = generation
        self.allowed.set()

    async def verify(self) -> None:
        """If the coordinator connection is new, reopen the partitions whose stored offsets have changed.

        Raises:
            BrokerUnavailable: The stored offsets could not be read.
        """
        async with self._verifying:
            while (connection := self._unverified_connection()) is not None:
                windows = dict(self._windows)
                expected = {number: set(self._expected[number]) for number in windows}
                changed = await self._find_changed(expected)
                if windows != self._windows:
                    continue

                if changed:
                    text = "group %s: the committed offsets of partitions %s changed while disconnected; resuming there"
                    logger.warning(text, self._group, changed)
                    self._reopen(changed)
                self._verified_connection = connection

    async def _find_changed(self, expected: Mapping[int, Collection[tuple[int, str] | None]]) -> list[int]:
        """Return the partitions whose stored commit is none of the expected ones."""
        operation = f"reading the offsets of group {self._group}"
        async with bounded(self._settings, operation, self._settings.request_timeout_seconds):
            stored = (
                await self._admin.commits(self._group, self._topic, list(expected), stable=True) if expected else {}
            )
        return sorted(number for number, commits in expected.items() if stored.get(number) not in commits)

    def _unverified_connection(self) -> object | None:
        connection = None if self.consumer is None else coordinator_connection(self.consumer)
        return None if connection is self._verified_connection else connection

    def wrote(self, partition: int, commit: tuple[int, str] | None) -> bool:
        """Return whether this consumer's last commit for the partition was `commit`, an offset and its metadata."""
        return commit is not None and self._written.get(partition) == commit

    def forget(self, partitions: Iterable[int]) -> None:
        """Forget the commits for partitions that this consumer has lost."""
        for partition in partitions:
            self._written.pop(partition, None)

    async def commit(self) -> None:
        """Commit the progress on all assigned partitions, and return when the broker has stored it.

        Raises:
            MembershipLost: The partitions were revoked.
            BrokerUnavailable: The commit failed or is in doubt.
        """
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(done)
        self.request()
        await done  # if this is cancelled, the commit may still be stored, which is harmless

    def request(self) -> None:
        """Request a commit without waiting for it."""
        self._requested.set()

    async def run(self) -> None:
        """Commit on each request, until cancelled."""
        try:
            while True:
                await self._requested.wait()
                while not self.allowed.is_set():
                    await self.allowed.wait()
                self._requested.clear()

                count = len(self._waiting)
                error = None
                try:
                    async with self._writing:
                        await self._write()
                except (MembershipLost, BrokerUnavailable) as failure:
                    error = failure
                except Exception as failure:  # a bug here or in aiokafka; callers must not wait forever
                    logger.exception("a commit of group %s failed", self._group)
                    error = BrokerUnavailable(self._settings.url, f"a commit failed: {failure!r}")

                waiting = self._waiting[:count]
                self._waiting = self._waiting[count:]
                _resolve(waiting, error)
        finally:
            _resolve(self._waiting, BrokerUnavailable(self._settings.url, "closed before the commit completed"))

    async def _write(self) -> None:
        while True:
            self._current_consumer()
            await self.verify()

            consumer = self._current_consumer()
            try:
                return await self._write_progress(consumer)
            except CoordinatorReconnected:
                operation = f"connecting to the coordinator of group {self._group}"
                async with bounded(self._settings, operation, self._settings.request_timeout_seconds):
                    await connect_to_coordinator(consumer)

    def _current_consumer(self) -> Consumer:
        """Return the consumer, or raise `MembershipLost` if the group has rebalanced."""
        if self.consumer is None or self.generation != generation_of(self.consumer):
            self._drop_all()
            raise MembershipLost
        return self.consumer

    async def _write_progress(self, consumer: Consumer) -> None:
        windows = dict(self._windows)
        clean = self.clean
        progress = {
            number: replace(window.progress(now(), closing=clean or window.retiring), anchor=self._anchor(number))
            for number, window in windows.items()
        }
        versions = {number: window.version for number, window in windows.items()}
        commits = {
            number: (state.offset, encode(state, self._max_metadata_length)) for number, state in progress.items()
        }
        changes = [
            (TopicPartition(self._topic, number), OffsetAndMetadata(*commit))
            for number, commit in commits.items()
            if self._written.get(number) != commit
        ]

        for part, _ in changes:
            self._expected[part.partition].add(commits[part.partition])
        for start in range(0, len(changes), MAX_COMMIT_PARTITIONS):
            await self._send(consumer, dict(changes[start : start + MAX_COMMIT_PARTITIONS]))

        for number, window in windows.items():
            window.limit = progress[number].limit
            window.written = versions[number]
            if self._windows.get(number) is window:
                self._written[number] = commits[number]
        for part, _ in changes:
            if self._windows.get(part.partition) is windows[part.partition]:
                self._expected[part.partition] = {commits[part.partition]}

    def _drop_all(self) -> None:
        self._windows.clear()
        self._written.clear()

    async def _send(self, consumer: Consumer, changes: Mapping[TopicPartition, OffsetAndMetadata]) -> None:
        """Commit these offsets, with a timeout. Raises `MembershipLost` or `BrokerUnavailable`."""
        task = asyncio.ensure_future(consumer.commit(changes))
        try:
            finished, _ = await asyncio.wait({task}, timeout=self._settings.request_timeout_seconds)
            if not finished:  # the offsets may still be committed
                raise self._settings.unavailable(f"a commit of group {self._group} timed out")
            task.result()
        except (CommitFailedError, IllegalStateError) as error:
            self._drop_all()
            raise MembershipLost from error
        except OffsetMetadataTooLargeError as error:
            self._max_metadata_length //= 2  # for the next commit
            problem = "the brokers' offset.metadata.max.bytes is below 4096, so fewer attempt counts survive a crash"
            raise BrokerUnavailable(self._settings.url, f"group {self._group}: {problem}") from error
        except KafkaError as error:
            raise BrokerUnavailable(self._settings.url, f"group {self._group} cannot commit: {error!r}") from error
        finally:
            task.cancel()


def _resolve(waiting: Iterable[asyncio.Future[None]], error: Exception | None) -> None:
    for future in waiting:
        if future.done():
            continue
        if error is None:
            future.set_result(None)
        else:
            future.set_exception(error)
