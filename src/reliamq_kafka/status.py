"""Reports how far behind groups are, based on their commits and the end offsets of the logs.

A commit also lists the records after its offset that are finished or wait for a retry.  All groups share one topic for
late retries and one for dead letters, so the reader goes through both topics to count the records of each group.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

from aiokafka.errors import (
    GroupAuthorizationFailedError,
    KafkaError,
    OffsetOutOfRangeError,
    TopicAuthorizationFailedError,
)

from reliamq.spi import GroupStatus, TopicSpec
from reliamq_kafka.catalog.dead_letters import NAME
from reliamq_kafka.catalog.groups import Groups
from reliamq_kafka.catalog.own_topics import DEAD_LETTERS_TOPIC, DELAYS_TOPIC
from reliamq_kafka.catalog.permissions import Missing, not_permitted
from reliamq_kafka.delays.delayed import Delayed, due_at
from reliamq_kafka.delays.shift import goes_on_at
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import HEARD_SECONDS, Admin, Log, group_id, open_admin
from reliamq_kafka.wire.concurrency import map_concurrently
from reliamq_kafka.wire.peeking import Page, Peeked
from reliamq_kafka.wire.progress import Progress, decode

__all__ = ["open_status"]

logger = logging.getLogger("reliamq.kafka")
PAGE_BYTES = 256 * 1024
DEAD_LETTERS_SECONDS = 0.5
"""One status request reads new dead letters for about this many seconds at most.  The next request reads the rest."""
MOST_EMPTY_BATCHES = 10
FORBIDDEN = (TopicAuthorizationFailedError, GroupAuthorizationFailedError)


@dataclass(slots=True)
class _Counts:
    """Holds a count for each topic and group.  due: the Unix time at which each group's first late retry is due."""

    numbers: Counter[tuple[str, str]] = field(default_factory=Counter)
    is_exact: bool = True
    due: dict[tuple[str, str], float] = field(default_factory=dict)


class KafkaStatus:
    """Reports how far behind groups are; see `reliamq.spi.StatusReader`."""

    def __init__(self, admin: Admin, settings: KafkaSettings) -> None:
        self._admin, self._settings, self._dead_letters = admin, settings, _DeadLetterCount(admin)

    async def read(self, topics: Sequence[TopicSpec]) -> Sequence[GroupStatus]:
        """See `reliamq.spi.StatusReader.read`."""
        try:
            await self._wait_for_topics([spec.name for spec in topics if spec.groups])
            late, dead = await self._late_retries(), await self._dead_letters.count()
            groups = [(spec.name, group.name) for spec in topics for group in spec.groups]
            found = await map_concurrently(lambda names: self._group(names[0], names[1], late, dead), groups)
        except (KafkaError, OSError) as error:
            raise self._admin.unavailable(f"reading the status: {error!r}") from error
        return [status for status in found if status is not None]

    async def _wait_for_topics(self, topics: Sequence[str]) -> None:
        """Wait a moment for missing topics, because a broker that has just started may not know them yet."""
        deadline = time.monotonic() + HEARD_SECONDS
        for topic in set(topics) - (await self._admin.partition_counts(topics)).keys():
            with suppress(*FORBIDDEN):  # reading the group's status names the missing permission
                await self._admin.partitions(topic, patience=deadline - time.monotonic())

    async def _group(self, topic: str, group: str, late: _Counts, dead: _Counts | None) -> GroupStatus | None:
        try:
            return await self._status(topic, group, late, dead)
        except FORBIDDEN as error:
            missing = [
                Missing(["Read"], f"topic '{topic}'"),
                Missing(["Describe"], f"group '{group_id(topic, group)}'"),
            ]
            raise not_permitted(self._settings, missing) from error

    async def _status(self, topic: str, group: str, late: _Counts, dead: _Counts | None) -> GroupStatus | None:
        """Return the status of a group, or None if it is not declared.  late: the counts of late retries."""
        numbers = [part.number for part in await self._admin.partitions(topic) or ()]
        commits = await self._admin.commits(group_id(topic, group), topic, numbers) if numbers else {}
        logs = await self._admin.logs(topic)  # ask after the commits, so that no log ends before its commit
        if numbers and not commits:
            commits = await self._as_declared(topic, group, logs)
        if not commits:
            return None
        progress = {log: _progress(commits.get(log.partition), log) for log in logs}
        times = [await self._time_of(log, one.offset) for log, one in progress.items() if one.offset < log.end]
        now, waiting_long, sees_all = time.time(), late.numbers[topic, group], len(logs) == len(numbers)
        if (due := late.due.get((topic, group), now)) < now:  # a late retry is overdue
            times.append(due)
        inexact = {
            "unfinished": not (sees_all and late.is_exact),
            "oldest_seconds": not sees_all or None in times,
            "retrying": not (sees_all and late.is_exact),
            "dead_letters": dead is not None and not dead.is_exact,
        }
        return GroupStatus(
            topic,
            group,
            unfinished=waiting_long + sum(len(one.unfinished) + log.end - one.known for log, one in progress.items()),
            oldest_seconds=max((max(0.0, now - one) for one in times if one is not None), default=None),
            retrying=waiting_long + sum(at.due > now for one in progress.values() for at in one.attempts.values()),
            dead_letters=None if dead is None else dead.numbers[topic, group],
            members=tuple(await self._admin.members(group_id(topic, group), topic)),
            estimates=frozenset(name for name, is_so in inexact.items() if is_so),
        )

    async def _as_declared(self, topic: str, group: str, logs: Sequence[Log]) -> dict[int, tuple[int, str]]:
        """Return the starting offsets of a group without commits, in the form of commits; empty if it is undeclared."""
        declared = [one for one in await Groups(self._admin, self._settings).of(topic) if one.group == group]
        if declared and not logs:
            raise self._admin.unavailable(f"no partition of topic '{topic}' has a leader")
        return {
            log.partition: (one.begins_at(log.partition, log.first, log.end), "") for one in declared for log in logs
        }

    async def _time_of(self, log: Log, offset: int) -> float | None:
        """Return the Unix time of the first record at or after `offset`, or None if the time is unknown."""
        for _ in range(MOST_EMPTY_BATCHES):
            if offset >= log.end:  # there were only transaction markers, or the records were finished just now
                return time.time()
            try:
                records, offset = await _peek(self._admin, log, offset, 1)
            except FORBIDDEN:
                raise
            except KafkaError as error:  # for example, the leader has changed, or the client lacks the codec
                logger.debug("partition %d of %s does not show its oldest record: %r", log.partition, log.topic, error)
                return None
            if records:
                return records[0].timestamp and records[0].timestamp / 1000
        return None

    async def _late_retries(self) -> _Counts:
        """Count the records in the topic of delays.  If a partition has many, estimate from its first records."""
        counts = _Counts()
        try:
            logs = [log for log in await self._admin.logs(DELAYS_TOPIC) if log.first < log.end]
            moved = (
                await self._admin.committed(DELAYS_TOPIC, DELAYS_TOPIC, [log.partition for log in logs]) if logs else {}
            )
            for log in logs:
                await self._count_delayed(log, goes_on_at(moved.get(log.partition, 0), log.first, log.end), counts)
        except FORBIDDEN:  # a worker is not required to have permission to read the topic of delays
            counts.is_exact = False
        return counts

    async def _count_delayed(self, log: Log, offset: int, counts: _Counts) -> None:
        """Count the log's records at or after `offset` by topic and group, and add the result to `counts`."""
        records = (await _peek(self._admin, log, offset, PAGE_BYTES))[0] if offset < log.end else ()
        counts.is_exact &= len(records) >= log.end - offset
        sample = Counter[tuple[str, str]]()
        for record in records:
            with suppress(KeyError, ValueError):  # skip a record that reliamq did not write
                delayed = Delayed.read(record.headers)
                name, due = (delayed.topic, delayed.group), due_at(log.partition, record.timestamp or 0) + delayed.left
                sample[name] += 1
                counts.due[name] = min(due, counts.due.get(name, due))
        counts.numbers.update({name: count * (log.end - offset) // len(records) for name, count in sample.items()})


class _DeadLetterCount:
    """Counts the rows in the table of dead letters.  Each count reads only the records that are new since the last."""

    def __init__(self, admin: Admin) -> None:
        self._admin, self._position, self._counts = admin, 0, _Counts()
        self._rows: dict[bytes, tuple[str, str, str]] = {}  # maps a row's key to its topic, group and message id

    async def count(self) -> _Counts | None:
        """Return how many dead letters each group has; None if this user may not read them."""
        try:
            for log in await self._admin.logs(DEAD_LETTERS_TOPIC):  # this topic has one partition
                await self._read_on(log)
        except FORBIDDEN:
            return None
        return self._counts

    async def _read_on(self, log: Log) -> None:
        if self._position > log.end:  # the topic was deleted and created again
            self._position, self._rows = 0, {}
        elif self._position == log.end:
            return
        self._position, until = max(self._position, log.first), time.monotonic() + DEAD_LETTERS_SECONDS
        while self._position < log.end and time.monotonic() < until:
            records, self._position = await _peek(self._admin, log, self._position, PAGE_BYTES)
            for record in records:
                self._take(record)
        numbers = Counter((topic, group) for topic, group, _ in set(self._rows.values()))  # count each message once
        self._counts = _Counts(numbers, self._position >= log.end)

    def _take(self, record: Peeked) -> None:
        key = record.key or b""
        self._rows.pop(key, None)
        if record.has_value:
            with suppress(ValueError):  # skip a record that reliamq did not write
                self._rows[key] = NAME.validate_json(key)[:3]


def _progress(commit: tuple[int, str] | None, log: Log) -> Progress:
    """Return a group's progress in a log.  If no commit lies within the log, the group begins at the log's start."""
    offset, metadata = commit if commit is not None and log.first <= commit[0] <= log.end else (log.first, "")
    progress = decode(offset, metadata)
    return progress if progress is not None and progress.known <= log.end else Progress(offset, offset, offset)


async def _peek(admin: Admin, log: Log, offset: int, most_bytes: int) -> Page:
    """Return some records from `offset` up to `log.end`, and the offset at which to continue reading."""
    try:
        records, following = await admin.peek(log, offset, most_bytes)
    except OffsetOutOfRangeError:  # the records were finished and removed just now
        return (), log.end
    return [record for record in records if record.offset < log.end], min(following, log.end)


@asynccontextmanager
async def open_status(settings: KafkaSettings) -> AsyncIterator[KafkaStatus]:
    """Open a status reader for the `with` block.  Raises BrokerUnavailable, NotPermitted."""
    async with open_admin(settings) as admin:
        yield KafkaStatus(admin, settings)
