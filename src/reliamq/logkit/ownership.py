"""Takes shares, reads their logs, and stores their progress.

Each write of a share's progress names the revision before it.  So a member that has lost a share changes nothing (C12).
"""

import asyncio
import logging
import time
import uuid
from collections.abc import Awaitable, Callable, Collection, Sequence
from math import inf

from reliamq.logkit.catalog import progress_of, surviving_progress
from reliamq.logkit.codec import name_of, record_in
from reliamq.logkit.contract import Log, Note, Record
from reliamq.logkit.history import history_of
from reliamq.logkit.share import EARLY, PERIOD, Progress, Share
from reliamq.parts.data_loss import REPORT_INTERVAL_SECONDS, report_data_loss
from reliamq.parts.presence import Presence
from reliamq.runtime.backoff import RetryDelay
from reliamq.spi import BrokerUnavailable, ConfigurationError

logger = logging.getLogger("reliamq.logkit")
AT_ONCE = 16  # so few retries return to the log together, because each may be large
PROGRESS_LOST = "the stored progress is older than the last confirmed write"
TRUNCATED = "messages that the group had already read are gone, so it resumes after the last surviving one"


class Ownership:
    """Keeps the shares of one member.  readers: the tasks that read them, until each has ended."""

    def __init__(
        self, log: Log, topic: str, group: str, member: Presence, redeclare: Callable[[], Awaitable[None]]
    ) -> None:
        self._log, self._topic, self._group, self._member = log, topic, group, member
        self.shares, self.readers = dict[int, Share](), dict[asyncio.Task[None], Share]()
        self._writing = asyncio.Lock()
        self._redeclare = redeclare
        self._history = history_of(log)
        self._reported_at = -inf
        self._confirmed: dict[str, Note] = {}  # the last progress that this member stored, also of former partitions

    async def take(self, numbers: Collection[int], clock: float) -> None:
        """Become the owner of shares, and begin to read them.  clock: the broker's time minus the monotonic time."""
        epoch = self._history.epoch()
        notes = await progress_of(self._log, self._topic, name_of(self._group), numbers)

        taken = []
        for note in notes:
            self._check_against_confirmed(note)
            progress, truncation = await surviving_progress(self._log, self._topic, note)
            if truncation is not None:
                self.report_loss(TRUNCATED, truncation.stored_at)
            taken.append(progress.taken_by(uuid.uuid4().hex, time.monotonic() + clock))

        claims = [Note(note.place, one.packed(), note.revision) for note, one in zip(notes, taken, strict=True)]
        for note, progress, revision in zip(notes, taken, await self._log.write(claims), strict=True):
            if revision is not None:
                share = Share(note.place, revision, progress, clock)
                reader = asyncio.create_task(self._read(share, epoch), name=note.place)
                reader.add_done_callback(self.readers.pop)
                self.shares[share.number] = self.readers[reader] = share

    def _check_against_confirmed(self, note: Note) -> None:
        """Report a loss if a partition's progress is behind what this member stored before it lost the partition."""
        confirmed = self._confirmed.pop(note.place, None)
        stored = Progress.read(note)
        if confirmed is not None and stored.finished < Progress.read(confirmed).finished:
            self.report_loss(PROGRESS_LOST, stored.written_at or None)

    async def hand_over(self, shares: Collection[Share]) -> None:
        """Store that shares have no owner, and drop them.  No handler may be working on their messages."""
        for share in shares:
            share.release_all()
            share.retiring, share.progress.owner, share.version = True, "", share.version + 1
        try:
            await self.store(shares)
        finally:
            self.drop(shares)

    def drop(self, shares: Collection[Share]) -> None:
        """Forget shares, and stop reading them."""
        for reader, share in self.readers.items():
            if share in shares and self.shares.get(share.number) is share:
                del self.shares[share.number]
                reader.cancel()

    async def store(self, shares: Collection[Share]) -> Collection[Share]:
        """Store the progress of shares, together with all that others wait to store.  Return the lost shares."""
        versions = [(share, share.version) for share in shares]
        async with self._writing:
            while any(one.written < version and self.shares.get(one.number) is one for one, version in versions):
                await self._write([share for share in self.shares.values() if share.written < share.version])
        return {share for share, version in versions if share.written < version}

    async def _write(self, shares: Sequence[Share]) -> None:
        versions = [share.version for share in shares]
        now = time.monotonic()
        notes = [Note(share.place, share.packed(now + share.clock), share.revision) for share in shares]
        # A long retry is stored before the progress that calls its record finished
        for share, leaving in [(share, list(share.leaving)) for share in shares if share.leaving]:
            await self._log.write(leaving)
            del share.leaving[: len(leaving)]
        for share, version, note, revision in zip(shares, versions, notes, await self._log.write(notes), strict=True):
            if revision is None:
                await self._find_owner(share)
            else:
                share.revision, share.written = revision, version
                share.progress.written_at = now + share.clock
                self._confirmed[share.place] = note
        self._member.changed.set()  # a share may have waited for this to deliver more

    async def _find_owner(self, share: Share) -> None:
        """Find out why a write of a partition's progress was refused."""
        notes = await self._log.notes(share.place, 1)
        if notes and notes[0].revision == share.revision:
            raise self._member.unavailable("the progress is not stored", RuntimeError("the broker was busy"))

        self._reconcile(share, notes)

    def _reconcile(self, share: Share, notes: Sequence[Note]) -> None:
        """Keep a partition only if its stored progress is this member's last confirmed write, or a later one.

        A later write is one whose reply was lost. An earlier write means that the broker went back in time. The
        partition is then dropped, so that its next owner resumes from the progress that has survived (S5).
        """
        stored = Progress.read(notes[0]) if notes else Progress()
        if stored.owner != share.owner:
            self.drop([share])
        elif stored.written_at < share.progress.written_at:
            self.report_loss(PROGRESS_LOST, stored.written_at)
            self.drop([share])
        else:
            share.revision = notes[0].revision or 0

    def report_loss(self, evidence: str, since: float | None) -> None:
        """Log a data loss, unless another partition of this member has just shown it."""
        now = time.monotonic()
        if now - self._reported_at >= REPORT_INTERVAL_SECONDS:
            self._reported_at = now
            report_data_loss(logger, f"topic '{self._topic}', group '{self._group}'", evidence, since=since)

    async def _verify(self, share: Share) -> None:
        """Drop a partition if the broker has lost its progress, or records that were read from it (S5)."""
        async with self._writing:
            self._reconcile(share, await self._log.notes(share.place, 1))
        if not self._owns(share):
            return

        topic = name_of(self._topic)
        if truncation := await self._history.truncation(
            topic, share.number, share.read_to, share.progress.stored_until
        ):
            self.report_loss(TRUNCATED, truncation.stored_at)
            self.drop([share])

    def _owns(self, share: Share) -> bool:
        return self.shares.get(share.number) is share

    async def _read(self, share: Share, verified_epoch: int) -> None:
        """Fill the window of a share until it is dropped."""
        pause = RetryDelay(first=0.1)
        has_failed = False
        while self._owns(share):
            try:
                while not share.wants_more:
                    share.drained.clear()
                    await share.drained.wait()

                if has_failed:  # a data loss may be the reason, and then every read would fail
                    await self._redeclare()
                    await self._verify(share)

                epoch = self._history.epoch()
                records = await self._log.read(name_of(self._topic), share.number, share.read_after)
                newest = self._history.newest_read(name_of(self._topic), share.number)
                # After a reconnect, the records may not follow those in the window
                if self._history.epoch() != verified_epoch:
                    await self._verify(share)
                    verified_epoch = epoch  # the records may predate the reconnect, so the next read verifies them
                if not self._owns(share):
                    return

                self._accept(share, records, newest)
                has_failed = False
                pause.reset()
                while share.progress.period <= (due := int((time.monotonic() + share.clock + EARLY) // PERIOD)):
                    await self._return_retries(share, due)
            except Exception as error:  # the worker hears of it, and this goes on trying
                if not isinstance(error, BrokerUnavailable | ConfigurationError):
                    logger.exception("%s: share %d cannot be read", self._member.label, share.number)
                self._member.fail(f"share {share.number} of {self._member.label}", error)
                has_failed = True
                await asyncio.sleep(pause.longer())

    def _accept(self, share: Share, records: Sequence[Record], newest: int) -> None:
        """Add records to the window of a partition. `newest` is the latest storage time among them."""
        share.fetched(records, self._topic, self._group)
        if not records:
            return

        # Only the last record that was read tells the time until which all earlier ones were stored
        if records[-1].position == share.read_to:
            share.progress.stored_until = max(share.progress.stored_until, newest)
        self._member.changed.set()

    async def _return_retries(self, share: Share, last: int) -> None:
        """Move some retries of the share's next period to its log.  A crash in between doubles them, and loses none.

        last: the latest period that is due.  If the share has no retries at all, the periods before it are skipped.
        """
        if share.leaving:  # some of these may belong to the period
            await self.store([share])
        period = share.progress.period
        if not (notes := await self._log.notes(f"{share.retries}.{period}.*", AT_ONCE)):
            skips = period < last and not await self._log.count(f"{share.retries}.*.*")
            share.progress.period, share.version = last if skips else period + 1, share.version + 1
            return
        answers = await self._log.append(name_of(self._topic), [record_in(note) for note in notes])
        if moved := [note for note, answer in zip(notes, answers, strict=True) if isinstance(answer, int)]:
            await self._log.write([Note(note.place, b"", note.revision) for note in moved])
        for answer in answers:
            if isinstance(answer, Exception):
                raise self._member.unavailable("a long retry cannot return to its log", answer)
