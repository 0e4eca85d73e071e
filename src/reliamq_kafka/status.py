"""Reports consumer lag, from each group's committed offsets and the high watermarks.

A commit's metadata also lists the later records that are finished or waiting for a retry. All groups share one delay
topic and one dead-letter topic, so the reader scans both to count the records of each group.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial

from aiokafka.errors import (
    GroupAuthorizationFailedError,
    KafkaError,
    OffsetOutOfRangeError,
    TopicAuthorizationFailedError,
)

from reliamq.runtime.client_cache import in_maintenance_job
from reliamq.spi import GroupStatus, TopicSpec
from reliamq_kafka.catalog.dead_letters import Identity, identity_of_row
from reliamq_kafka.catalog.deletions import DeletionReader, Deletions
from reliamq_kafka.catalog.groups import GroupTable
from reliamq_kafka.catalog.internal_topics import DEAD_LETTERS_TOPIC, DELAYS_TOPIC
from reliamq_kafka.catalog.permissions import MissingAcl, not_permitted
from reliamq_kafka.delays.consumer import resume_offset
from reliamq_kafka.delays.state import DelayState, due_at
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import METADATA_DELAY_SECONDS, Admin, Log, Partition, group_id
from reliamq_kafka.wire.concurrency import map_concurrently
from reliamq_kafka.wire.inspection import Page, RecordSummary
from reliamq_kafka.wire.progress import PartitionProgress, decode
from reliamq_kafka.wire.shared_admin import shared_admin

__all__ = ["FORBIDDEN", "PAGE_BYTES", "declared_offsets", "open_status", "progress_in", "wait_for_topics"]

logger = logging.getLogger("reliamq.kafka")
Partitions = Mapping[str, Sequence[Partition]]
PAGE_BYTES = 256 * 1024
DEAD_LETTERS_SECONDS = 0.5
"""How long one status request may spend reading new dead letters. The next request reads the rest."""
MAX_EMPTY_BATCHES = 10
FORBIDDEN = (TopicAuthorizationFailedError, GroupAuthorizationFailedError)


@dataclass(slots=True)
class _Counts:
    """A count for each topic and group. `due` has the Unix time at which each group's first delayed retry is due."""

    numbers: Counter[tuple[str, str]] = field(default_factory=Counter)
    is_exact: bool = True
    due: dict[tuple[str, str], float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class _Snapshot:
    """The values that are read for all groups together."""

    partitions: Partitions
    commits: Mapping[tuple[str, str], Mapping[int, tuple[int, str]]]
    logs: Mapping[str, Sequence[Log]]
    delayed: _Counts
    dead: _Counts | None


class KafkaStatus:
    """Reports consumer lag; see `reliamq.spi.StatusReader`."""

    def __init__(self, admin: Admin, settings: KafkaSettings) -> None:
        self._admin = admin
        self._settings = settings
        self._dead_letters = _DeadLetterCount(admin)
        self._deletions = DeletionReader(admin, settings)

    async def read(self, topics: Sequence[TopicSpec]) -> Sequence[GroupStatus]:
        """See `reliamq.spi.StatusReader.read`."""
        groups = [(spec.name, group.name) for spec in topics for group in spec.groups]
        try:
            partitions = await self._partitions(groups)
            delayed = await self._count_delayed_retries()
            dead = await self._dead_letters.count()
            commits = dict(zip(groups, await map_concurrently(partial(self._commits, partitions), groups), strict=True))
            logs = await self._logs(partitions)  # read after the commits, so that no log ends before its commit

            snapshot = _Snapshot(partitions, commits, logs, delayed, dead)
            found = await map_concurrently(partial(self._group, snapshot), groups)
        except (KafkaError, OSError) as error:
            raise self._admin.unavailable(f"reading the status: {error!r}") from error
        return [status for status in found if status is not None]

    @contextmanager
    def _naming_acls(self, topic: str, group: str) -> Iterator[None]:
        try:
            yield
        except FORBIDDEN as error:
            missing = [
                MissingAcl(["Read"], f"topic '{topic}'"),
                MissingAcl(["Describe"], f"group '{group_id(topic, group)}'"),
            ]
            raise not_permitted(self._settings, missing) from error

    async def _partitions(self, groups: Sequence[tuple[str, str]]) -> Partitions:
        """Return the partitions of each topic, normally with one request. A missing topic has none."""
        found: dict[str, Sequence[Partition]] = {}
        with suppress(*FORBIDDEN):  # the single requests below find the forbidden topic
            found = await self._admin.partitions_of(list({topic for topic, _ in groups}))

        deadline = time.monotonic() + METADATA_DELAY_SECONDS
        for topic, group in groups:
            if topic not in found:
                with self._naming_acls(topic, group):
                    found[topic] = await self._admin.partitions(topic, timeout=deadline - time.monotonic()) or ()
        return found

    async def _commits(self, partitions: Partitions, names: tuple[str, str]) -> Mapping[int, tuple[int, str]]:
        topic, group = names
        numbers = [part.number for part in partitions[topic]]
        with self._naming_acls(topic, group):
            return await self._admin.commits(group_id(topic, group), topic, numbers) if numbers else {}

    async def _logs(self, partitions: Partitions) -> Mapping[str, Sequence[Log]]:
        logs: dict[str, list[Log]] = {topic: [] for topic in partitions}
        try:
            for log in await self._admin.logs_in(partitions):
                logs[log.topic].append(log)
        except KafkaError, OSError:  # a leader may have changed; these requests look it up, or raise the error
            return dict(zip(partitions, await map_concurrently(self._admin.logs, partitions), strict=True))
        return logs

    async def _group(self, snapshot: _Snapshot, names: tuple[str, str]) -> GroupStatus | None:
        with self._naming_acls(*names):
            return await self._status(snapshot, *names)

    async def _status(self, snapshot: _Snapshot, topic: str, group: str) -> GroupStatus | None:
        """Return the status of a group, or None if it is not declared."""
        partitions = snapshot.partitions[topic]
        commits = snapshot.commits[topic, group]
        logs = snapshot.logs[topic]
        delayed = snapshot.delayed
        dead = snapshot.dead
        if partitions and not commits:
            commits = await declared_offsets(self._admin, self._settings, topic, group, logs)
        if not commits:
            return None

        progress = {log: progress_in(log, commits.get(log.partition)) for log in logs}
        times = [await self._time_of(log, state.offset) for log, state in progress.items() if state.offset < log.end]
        now = time.time()
        delayed_count = delayed.numbers[topic, group]
        all_online = len(logs) == len(partitions)
        if (due := delayed.due.get((topic, group), now)) < now:  # a delayed retry is overdue
            times.append(due)

        inexact = {
            "unfinished": not (all_online and delayed.is_exact),
            "oldest_seconds": not all_online or None in times,
            "retrying": not (all_online and delayed.is_exact),
            "dead_letters": dead is not None and not dead.is_exact,
        }
        lag = sum(len(state.unfinished) + log.end - state.known for log, state in progress.items())
        retrying = sum(attempts.due > now for state in progress.values() for attempts in state.attempts.values())
        return GroupStatus(
            topic,
            group,
            unfinished=delayed_count + lag,
            oldest_seconds=max((max(0.0, now - stamp) for stamp in times if stamp is not None), default=None),
            retrying=delayed_count + retrying,
            dead_letters=None if dead is None else dead.numbers.get((topic, group), 0 if dead.is_exact else None),
            members=tuple(await self._admin.members(group_id(topic, group), topic)),
            estimates=frozenset(name for name, is_estimate in inexact.items() if is_estimate),
        )

    async def _time_of(self, log: Log, offset: int) -> float | None:
        """Return the Unix time of the first record at or after `offset`, or None if the time is unknown."""
        for _ in range(MAX_EMPTY_BATCHES):
            if offset >= log.end:  # there were only transaction markers, or the records were finished just now
                return time.time()
            try:
                records, offset = await _peek(self._admin, log, offset, 1)
            except FORBIDDEN:
                raise
            except KafkaError as error:  # for example, the leader has changed, or the client lacks the codec
                text = "cannot read the oldest record in partition %d of %s: %r"
                logger.debug(text, log.partition, log.topic, error)
                return None
            if records:
                return records[0].timestamp and records[0].timestamp / 1000
        return None

    async def _count_delayed_retries(self) -> _Counts:
        """Count the records in the delay topic. If a partition has many, extrapolate from its first page."""
        counts = _Counts()
        try:
            logs = [log for log in await self._admin.logs(DELAYS_TOPIC) if log.first < log.end]
            committed = (
                await self._admin.committed(DELAYS_TOPIC, DELAYS_TOPIC, [log.partition for log in logs]) if logs else {}
            )
            deletions = await self._deletions.read() if logs else {}
            for log in logs:
                offset = resume_offset(committed.get(log.partition, 0), log.first, log.end)
                await self._count_delayed(log, offset, deletions, counts)
        except FORBIDDEN:  # read access to the delay topic is optional
            counts.is_exact = False
        return counts

    async def _count_delayed(self, log: Log, offset: int, deletions: Deletions, counts: _Counts) -> None:
        """Count the log's records at or after `offset` by topic and group, and add the result to `counts`."""
        records = (await _peek(self._admin, log, offset, PAGE_BYTES))[0] if offset < log.end else ()
        counts.is_exact &= len(records) >= log.end - offset

        sample = Counter[tuple[str, str]]()
        for record in records:
            with suppress(KeyError, ValueError):  # skip a record that reliamq did not write
                delayed = DelayState.read(record.headers)
                if delayed.is_discarded(deletions, log.partition, record.offset, record.timestamp):
                    continue

                key = (delayed.topic, delayed.group)
                due = due_at(log.partition, record.timestamp or 0) + delayed.left
                sample[key] += 1
                counts.due[key] = min(due, counts.due.get(key, due))

        counts.numbers.update({key: count * (log.end - offset) // len(records) for key, count in sample.items()})


class _DeadLetterCount:
    """Counts dead letters incrementally: each call reads only the records added since the last one."""

    def __init__(self, admin: Admin) -> None:
        self._admin = admin
        self._position = 0
        self._counts = _Counts()
        self._rows: dict[bytes, Identity] = {}  # by row key
        self._must_connect = in_maintenance_job()

    async def count(self) -> _Counts | None:
        """Return the number of dead letters of each group, or None if this user may not read them."""
        try:
            for log in await self._admin.logs(DEAD_LETTERS_TOPIC):  # this topic has one partition
                await self._catch_up(log)
        except FORBIDDEN:
            return None
        return self._counts

    async def _catch_up(self, log: Log) -> None:
        if self._must_connect:  # a monitor opens its connection for fetches at startup, not for the first dead letter
            self._must_connect = False
            with suppress(*FORBIDDEN):  # an empty topic can be counted without read access
                await _peek(self._admin, log, log.end, 1)

        if self._position > log.end:  # the topic was deleted and created again
            self._position = 0
            self._rows = {}
        elif self._position == log.end:
            return

        self._position = max(self._position, log.first)
        until = time.monotonic() + DEAD_LETTERS_SECONDS
        while self._position < log.end and time.monotonic() < until:
            records, self._position = await _peek(self._admin, log, self._position, PAGE_BYTES)
            for record in records:
                self._apply(record)

        numbers = Counter((topic, group) for topic, group, *_ in set(self._rows.values()))  # count each message once
        self._counts = _Counts(numbers, self._position >= log.end)

    def _apply(self, record: RecordSummary) -> None:
        key = record.key or b""
        self._rows.pop(key, None)
        if record.value is not None:
            with suppress(KeyError, ValueError):  # skip a record that reliamq did not write
                self._rows[key] = identity_of_row(key, record.value, record.headers)


async def wait_for_topics(admin: Admin, topics: Sequence[str]) -> None:
    """Wait a moment for missing topics, because a broker that has just started may not know them yet."""
    deadline = time.monotonic() + METADATA_DELAY_SECONDS
    for topic in set(topics) - (await admin.partition_counts(topics)).keys():
        with suppress(*FORBIDDEN):  # reading the group's offsets names the missing permission
            await admin.partitions(topic, timeout=deadline - time.monotonic())


async def declared_offsets(
    admin: Admin, settings: KafkaSettings, topic: str, group: str, logs: Sequence[Log]
) -> dict[int, tuple[int, str]]:
    """Return the starting offsets of a group without commits, in the form of commits; empty if it is undeclared."""
    declared = [row for row in await GroupTable(admin, settings).of(topic) if row.group == group]
    if declared and not logs:
        raise admin.unavailable(f"no partition of topic '{topic}' has a leader")
    return {
        log.partition: (row.start_offset(log.partition, log.first, log.end), "") for row in declared for log in logs
    }


def progress_in(log: Log, commit: tuple[int, str] | None) -> PartitionProgress:
    """Return a group's progress in a log. Without a commit within the log, the group starts at the log start offset."""
    if commit is None or not log.first <= commit[0] <= log.end:
        commit = log.first, ""

    offset, metadata = commit
    progress = decode(offset, metadata)
    return progress if progress is not None and progress.known <= log.end else PartitionProgress(offset, offset, offset)


async def _peek(admin: Admin, log: Log, offset: int, max_bytes: int) -> Page:
    """Return some records from `offset` up to `log.end`, and the offset at which to continue reading."""
    try:
        records, next_offset = await admin.peek(log, offset, max_bytes)
    except OffsetOutOfRangeError:  # the records were finished and removed just now
        return (), log.end
    return [record for record in records if record.offset < log.end], min(next_offset, log.end)


@asynccontextmanager
async def open_status(settings: KafkaSettings) -> AsyncIterator[KafkaStatus]:
    """Open a status reader for the duration of the block. Raises `BrokerUnavailable` or `NotPermitted`."""
    async with shared_admin(settings) as admin:
        yield KafkaStatus(admin, settings)
