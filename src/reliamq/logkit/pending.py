"""Lists the messages that a group has not finished; see `reliamq.spi.pending`.

A long retry is stored in a note before the progress marks its record as finished, and is appended to the log before
its note is deleted. Reading the progress, the notes and the logs in this order therefore misses no message.
"""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from contextlib import aclosing
from functools import partial

from reliamq.logkit.catalog import read_declaration, read_progress, scan_notes, surviving_progress
from reliamq.logkit.codec import encode_name, message_of, place_of, retry_state_of, unpack_record
from reliamq.logkit.contract import END_OF_LOG, Log, Record
from reliamq.logkit.fast_paths import fast_paths_of, for_each
from reliamq.logkit.partition import CommittedState
from reliamq.parts.pending import NewListing, TopicGroup
from reliamq.spi import PendingListing


async def list_pending(
    log: Log, backlog_log: Log, groups: Sequence[TopicGroup], new_listing: NewListing
) -> Mapping[TopicGroup, PendingListing]:
    """See `reliamq.spi.ListsPending.list_pending`. The messages themselves are read from `backlog_log`."""
    topics = list(dict.fromkeys(topic for topic, _ in groups))
    declarations = dict(zip(topics, await for_each(log, partial(read_declaration, log), topics), strict=True))
    return {
        (topic, group): await _GroupLister(log, backlog_log, topic, group, new_listing()).read(declaration.partitions)
        for topic, group in groups
        if (declaration := declarations[topic]) is not None and encode_name(group) in declaration.groups
    }


class _GroupLister:
    def __init__(self, log: Log, backlog_log: Log, topic: str, group: str, listing: PendingListing) -> None:
        self._log = log
        self._backlog_log = backlog_log
        self._topic = topic
        self._log_name = encode_name(topic)
        self._group = group
        self._listing = listing
        self._now = 0.0  # by the broker's clock

    async def read(self, partitions: int) -> PendingListing:
        notes = await read_progress(self._log, self._topic, encode_name(self._group), range(partitions))
        stored = [(await surviving_progress(self._log, self._topic, note))[0] for note in notes]

        self._now = (await self._log.measure(self._log_name, 0, END_OF_LOG)).now
        await self._add_long_retries()

        tops = [(partition, progress.top) for partition, progress in enumerate(stored)]
        extents = await fast_paths_of(self._log).measure(self._log_name, tops)
        counts = [extent.count + len(progress.open) for extent, progress in zip(extents, stored, strict=True)]
        if self._listing.may_read(sum(counts)):
            for partition, progress in enumerate(stored):
                if counts[partition]:
                    await self._add_partition(partition, progress, extents[partition].end)
        return self._listing

    async def _add_long_retries(self) -> None:
        pattern = place_of("retry", self._topic, self._group, None, None, None)
        count = await self._log.count(pattern)
        if not count or not self._listing.may_read(count):
            return

        async with aclosing(scan_notes(self._backlog_log, pattern)) as pages:
            async for notes in pages:
                if not self._listing.may_read(len(notes)):
                    return

                self._listing.count_read(len(notes), sum(len(note.content) for note in notes))
                for note in notes:
                    record = unpack_record(note)
                    *_, due = retry_state_of(record) or (0.0,)
                    self._add(message_of(self._topic, record).id, is_retrying=True, is_deferred=due > self._now)

    async def _add_partition(self, partition: int, progress: CommittedState, end: int) -> None:
        open_positions = set(progress.open)
        after = progress.finished
        available = 0

        while after < end:
            # Without a record to return, `Log.read` would wait for one. Counting is too slow to repeat for each page
            if available <= 0 or after <= progress.top:
                available = (await self._backlog_log.measure(self._log_name, partition, after)).count
            if not available or not self._listing.may_read():
                return

            records = await self._backlog_log.read(self._log_name, partition, after)
            if not records:  # a replica is behind, or the records were trimmed just now
                self._listing.unlisted += 1
                return

            unfinished = [
                record for record in records if record.position > progress.top or record.position in open_positions
            ]
            self._listing.count_read(len(unfinished), sum(len(record.body) for record in records))
            for record in unfinished:
                self._add_record(record, progress)
            available -= len(records)
            after = _skip_finished(progress, records[-1].position)

    def _add_record(self, record: Record, progress: CommittedState) -> None:
        message = message_of(self._topic, record)
        only_group, failures, _, due = retry_state_of(record) or (message.only_group, 0, 0, 0.0)
        if only_group not in (None, self._group):
            return

        is_non_blocking = True  # without stored attempts, only a returned long retry has a due time
        if attempts := progress.attempts.get(str(record.position)):
            failures, _, _, is_non_blocking, due, *_ = attempts

        is_deferred = (is_non_blocking or message.key is None) and due > self._now
        self._add(message.id, is_retrying=failures > 0, is_deferred=is_deferred)

    def _add(self, message_id: str, *, is_retrying: bool, is_deferred: bool) -> None:
        """List a message. An id with several copies is deferred only if all of them are."""
        is_first_copy = message_id not in self._listing.ids
        self._listing.add(message_id, is_retrying=is_retrying)
        if not is_deferred:
            self._listing.deferred_ids.discard(message_id)
        elif is_first_copy:
            self._listing.mark_deferred(message_id)


def _skip_finished(progress: CommittedState, position: int) -> int:
    """Return the position just before the first unfinished record after `position`."""
    index = bisect_right(progress.open, position)
    return progress.open[index] - 1 if index < len(progress.open) else max(position, progress.top)
