"""Works out how far behind groups are, from their stored progress and the extents of the logs."""

from collections.abc import Sequence

from reliamq.logkit.catalog import Declared, declared, progress_of, surviving_progress
from reliamq.logkit.codec import name_of, place_of
from reliamq.logkit.contract import Log
from reliamq.logkit.member import members_in
from reliamq.spi import GroupStatus, MemberStatus, TopicSpec


class LogStatus:
    """See `reliamq.spi.StatusReader`."""

    def __init__(self, log: Log) -> None:
        self._log = log

    async def read(self, topics: Sequence[TopicSpec]) -> Sequence[GroupStatus]:
        found = [(spec, known) for spec in topics if (known := await declared(self._log, spec.name))]
        groups = [(spec.name, group.name, known) for spec, known in found for group in spec.groups]
        return [await self._of(topic, group, known) for topic, group, known in groups if name_of(group) in known.groups]

    async def _of(self, topic: str, group: str, known: Declared) -> GroupStatus:
        log, times, unread = self._log, list[float](), 0
        notes = await progress_of(log, topic, name_of(group), range(known.shares))
        stored = [(await surviving_progress(log, topic, note))[0] for note in notes]
        for share, progress in enumerate(stored):
            extent = await log.measure(name_of(topic), share, progress.top)
            oldest = await log.measure(name_of(topic), share, progress.finished) if progress.open else extent
            unread, now = unread + extent.count, extent.now
            times += [] if oldest.first_at is None else [oldest.first_at]
        away = await log.count(place_of("retry", topic, group, None, None, None))
        members = [members_in(note, now) for note in await log.notes(place_of("group", topic, group), 1)]
        return GroupStatus(
            topic,
            group,
            unfinished=unread + away + sum(len(one.open) for one in stored),
            oldest_seconds=max(0.0, now - min(times)) if times else None,
            retrying=away + sum(due > now for one in stored for _, _, _, _, due, *_ in one.attempts.values()),
            dead_letters=await log.count(place_of("dead", topic, group, None)),
            members=tuple(MemberStatus(name, tuple(one[name]["shares"])) for one in members for name in one),
            # Among the unread records there may be replays and long retries of other groups
            estimates=frozenset({"unfinished"} if unread and len(known.groups) > 1 else ()),
        )
