"""Takes shares, reads their logs, and stores their progress.

Each write of a share's progress names the revision before it.  So a member that has lost a share changes nothing (C12).
"""

import asyncio
import logging
import time
import uuid
from collections.abc import Collection, Sequence

from reliamq.logkit.catalog import progress_of
from reliamq.logkit.codec import name_of, record_in
from reliamq.logkit.contract import Log, Note
from reliamq.logkit.share import EARLY, PERIOD, Progress, Share
from reliamq.parts.pause import Pause
from reliamq.parts.presence import Presence
from reliamq.spi import BrokerUnavailable, ConfigurationError

logger = logging.getLogger("reliamq.logkit")
AT_ONCE = 16  # so few retries return to the log together, because each may be large


class Ownership:
    """Keeps the shares of one member.  readers: the tasks that read them, until each has ended."""

    def __init__(self, log: Log, topic: str, group: str, member: Presence) -> None:
        self._log, self._topic, self._group, self._member = log, topic, group, member
        self.shares, self.readers = dict[int, Share](), dict[asyncio.Task[None], Share]()
        self._writing = asyncio.Lock()

    async def take(self, numbers: Collection[int], clock: float) -> None:
        """Become the owner of shares, and begin to read them.  clock: the broker's time minus the monotonic time."""
        notes = await progress_of(self._log, self._topic, name_of(self._group), numbers)
        taken = [Progress.read(note).taken_by(uuid.uuid4().hex, time.monotonic() + clock) for note in notes]
        claims = [Note(note.place, one.packed(), note.revision) for note, one in zip(notes, taken, strict=True)]
        for note, progress, revision in zip(notes, taken, await self._log.write(claims), strict=True):
            if revision is not None:
                share = Share(note.place, revision, progress, clock)
                reader = asyncio.create_task(self._read(share), name=note.place)
                reader.add_done_callback(self.readers.pop)
                self.shares[share.number] = self.readers[reader] = share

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
        notes = [Note(share.place, share.packed(), share.revision) for share in shares]
        # A long retry is stored before the progress that calls its record finished
        for share, leaving in [(share, list(share.leaving)) for share in shares if share.leaving]:
            await self._log.write(leaving)
            del share.leaving[: len(leaving)]
        for share, version, revision in zip(shares, versions, await self._log.write(notes), strict=True):
            if revision is None:
                await self._find_owner(share)
            else:
                share.revision, share.written = revision, version
        self._member.changed.set()  # a share may have waited for this to deliver more

    async def _find_owner(self, share: Share) -> None:
        """Drop a share whose note has changed, unless that was a write of this member whose answer got lost."""
        for note in await self._log.notes(share.place, 1):
            if note.revision == share.revision:
                raise self._member.unavailable("the progress is not stored", RuntimeError("the broker was busy"))
            if Progress.read(note).owner == share.owner:
                share.revision = note.revision or 0
                return
        self.drop([share])

    async def _read(self, share: Share) -> None:
        """Fill the window of a share until it is dropped."""
        pause = Pause(first=0.1)
        while self.shares.get(share.number) is share:
            try:
                while not share.wants_more:
                    share.drained.clear()
                    await share.drained.wait()
                records = await self._log.read(name_of(self._topic), share.number, share.read_after)
                share.fetched(records, self._topic, self._group)
                if records:
                    self._member.changed.set()
                pause.reset()
                while share.progress.period <= (due := int((time.monotonic() + share.clock + EARLY) // PERIOD)):
                    await self._return_retries(share, due)
            except Exception as error:  # the worker hears of it, and this goes on trying
                if not isinstance(error, BrokerUnavailable | ConfigurationError):
                    logger.exception("%s: share %d cannot be read", self._member.label, share.number)
                self._member.fail(f"share {share.number} of {self._member.label}", error)
                await asyncio.sleep(pause.longer())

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
