"""Computes the lag of consumer groups from their stored progress and the extents of the logs."""

from collections.abc import Sequence

from reliamq.logkit.catalog import TopicDeclaration, read_declaration, read_progress, surviving_progress
from reliamq.logkit.codec import encode_name, place_of
from reliamq.logkit.contract import Log
from reliamq.logkit.fast_paths import fast_paths_of, for_each
from reliamq.logkit.member import live_members
from reliamq.spi import GroupStatus, MemberStatus, TopicSpec


class LogStatus:
    """See `reliamq.spi.StatusReader`."""

    def __init__(self, log: Log) -> None:
        self._log = log

    async def read(self, topics: Sequence[TopicSpec]) -> Sequence[GroupStatus]:
        return [status for statuses in await for_each(self._log, self.read_topic, topics) for status in statuses]

    async def read_topic(self, spec: TopicSpec) -> Sequence[GroupStatus]:
        declaration = await read_declaration(self._log, spec.name)
        return [
            await self._read_group(spec.name, group.name, declaration)
            for group in spec.groups
            if declaration is not None and encode_name(group.name) in declaration.groups
        ]

    async def _read_group(self, topic: str, group: str, declaration: TopicDeclaration) -> GroupStatus:
        log = self._log
        notes = await read_progress(log, topic, encode_name(group), range(declaration.partitions))
        stored = [(await surviving_progress(log, topic, note))[0] for note in notes]

        tops = [(partition, progress.top) for partition, progress in enumerate(stored)]
        unfinished = [(partition, progress.finished) for partition, progress in enumerate(stored) if progress.open]
        extents = await fast_paths_of(log).measure(encode_name(topic), [*tops, *unfinished])
        unread = sum(extent.count for extent in extents[: len(tops)])
        oldest_times = [extent.first_at for extent in extents if extent.first_at is not None]
        now = extents[-1].now

        long_retries = await log.count(place_of("retry", topic, group, None, None, None))
        short_retries = sum(due > now for progress in stored for _, _, _, _, due, *_ in progress.attempts.values())
        members = [
            MemberStatus(name, tuple(entry["shares"]))
            for note in await log.notes(place_of("group", topic, group), 1)
            for name, entry in live_members(note, now).items()
        ]

        return GroupStatus(
            topic,
            group,
            unfinished=unread + long_retries + sum(len(progress.open) for progress in stored),
            oldest_seconds=max(0.0, now - min(oldest_times)) if oldest_times else None,
            retrying=long_retries + short_retries,
            dead_letters=await log.count(place_of("dead", topic, group, None)),
            members=tuple(members),
            # The unread records may include replays and long retries of other groups
            estimates=frozenset({"unfinished"} if unread and len(declaration.groups) > 1 else ()),
        )
