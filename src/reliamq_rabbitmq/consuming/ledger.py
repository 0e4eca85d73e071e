"""Stores the attempts at a share's messages on the broker, in a queue that is called the ledger of the share.

Each message with attempts has one record.  To change it, a member writes a new record and then removes the old one.
The next member that has the share finds every confirmed record.  While a member has the share, the ledger also has an
*open* record.  If the next member finds this record, an earlier one died or lost its connection.
"""

from __future__ import annotations

import logging
import time
import uuid
from collections.abc import Mapping, Sequence
from contextlib import suppress

from reliamq.parts.attempts import Attempts
from reliamq_rabbitmq.wire.attempts import read_record, record_of_attempts
from reliamq_rabbitmq.wire.channel import Fate, Received
from reliamq_rabbitmq.wire.connection import answered
from reliamq_rabbitmq.wire.frames import header_table
from reliamq_rabbitmq.wire.journal import Journal
from reliamq_rabbitmq.wire.records import OURS

__all__ = ["Ledger", "NotWritten"]

logger = logging.getLogger("reliamq.rabbitmq")
OPEN = OURS + "open"
NO_HEADERS = header_table(())


class NotWritten(Exception):
    """Raised when the broker has not confirmed a record of the ledger, or when the ledger was not read yet."""


class Ledger:
    """Reads and writes the ledger of one share, for the member that has the share.

    seconds: how long the broker may take for an answer.  member: the id of that member.
    restored: the attempts that were found in the ledger, by message id.
    crashed: whether an earlier member died or lost its connection while it had the share.
    """

    def __init__(self, seconds: float, member: str) -> None:
        self._seconds, self._member = seconds, member
        self._journal: Journal | None = None
        self._session = str(uuid.uuid4())
        self._tags: dict[str, tuple[int, float]] = {}  # of each message's newest record, and when it came
        self._latest: dict[str, Attempts] = {}  # the attempts of each message that has a record
        self._old: list[int] = []  # tags of records to remove
        self._opened: list[int] = []  # tags of the open records of members that died
        self._own: tuple[int, float] | None = None
        self.restored: dict[str, Attempts] = {}
        self.crashed = False

    # --- what comes ------------------------------------------------------------------------------------------------

    def came(self, received: Received) -> None:
        """Remember a record that the broker delivers."""
        session = received.headers.get(OPEN)
        if session is not None:
            self._came_open(session, received.tag)
            return
        try:
            name, attempts, writer = read_record(received.body, member=self._member)
        except ValueError as error:
            logger.error("a ledger holds a record that reliamq did not write, and loses it: %r", error)
            self._old.append(received.tag)
            return
        if not self.is_open:
            self.restored[name] = self._latest[name] = attempts
        elif self._is_over(name, attempts, is_own=writer == self._session, again=received.redelivered):
            self._old.append(received.tag)
            return
        self._replace(name, received.tag)

    def _is_over(self, name: str, attempts: Attempts, *, is_own: bool, again: bool) -> bool:
        """Return whether a record that came after the whole ledger had been read is out of date.

        name: the id of its message.  is_own: this member wrote it.  again: the broker had delivered it before.
        """
        # Its message has ended, or an earlier member wrote it late
        if name not in self._latest or not (is_own or again):
            return True
        return again and name in self._tags and attempts != self._latest[name]  # a newer one has replaced it

    def _came_open(self, session: object, tag: int) -> None:
        if session != self._session:
            self._opened.append(tag)
            self.crashed = True
            return
        if self._own is not None:
            self._old.append(self._own[0])
        self._own = tag, time.monotonic()

    def _replace(self, name: str, tag: int) -> None:
        known = self._tags.get(name)
        if known is not None:
            self._old.append(known[0])
        self._tags[name] = tag, time.monotonic()

    # --- what is written -------------------------------------------------------------------------------------------

    async def open(self, journal: Journal) -> None:
        """Write to the ledger that this member now has the share.  journal: has read the whole ledger."""
        await self._write_open(journal)
        self._journal = journal

    @property
    def is_open(self) -> bool:
        """Whether the whole ledger was read, so that it can be written."""
        return self._journal is not None

    async def _write_open(self, journal: Journal) -> None:
        await self._confirmed(journal, [(header_table([(OPEN, self._session)]), b"")])
        # The new record keeps alive the suspicion of members that died
        self._old += self._opened
        self._opened.clear()

    async def write(self, changed: Mapping[str, Attempts], ended: Sequence[str]) -> None:
        """Write a new record for each message whose attempts changed, and remove the records that are out of date.

        changed: the new attempts, by message id.  ended: ids of messages that need no record any more.
        Raises NotWritten if the ledger was not read yet, or if the broker does not confirm a record.
        """
        journal = self._journal
        if journal is None:
            raise NotWritten("the ledger was not read yet")
        if changed:
            self._latest.update(changed)
            await self._write_records(journal, changed)
        for name in ended:
            self._latest.pop(name, None)
            known = self._tags.pop(name, None)
            if known is not None:
                self._old.append(known[0])
        await self._remove_old(journal)

    async def _write_records(self, journal: Journal, attempts: Mapping[str, Attempts]) -> None:
        records = [
            (NO_HEADERS, record_of_attempts(name, one, member=self._member, writer=self._session))
            for name, one in attempts.items()
        ]
        await self._confirmed(journal, records)

    async def _remove_old(self, journal: Journal) -> None:
        if self._old:
            old, self._old = self._old, []
            await journal.remove(old)

    async def _confirmed(self, journal: Journal, records: Sequence[tuple[bytes, bytes]]) -> None:
        fates = await journal.write(records, deadline=time.monotonic() + self._seconds)
        for fate in fates:
            if fate is not Fate.CONFIRMED:
                raise NotWritten(f"a record of the ledger was not confirmed: {fate.value}")

    async def renew(self, before: float, *, rewrite: bool = False) -> None:
        """Have old records delivered again, before the broker's acknowledgement timeout ends.

        before: monotonic seconds; a record is old if it came before this moment.
        rewrite: replace the old records by copies instead, so that the broker can free disk space.
        """
        if self._journal is None:
            return
        await self._journal.tidy()
        await self._remove_old(self._journal)
        # Up to RabbitMQ 4.2 the broker frees no disk space that was used since the oldest record.  But while its memory
        # or disk runs short, it takes no copies.
        if rewrite:
            with suppress(NotWritten):
                await self._rewrite(self._journal, before)
                return
        old = [tag for tag, since in self._tags.values() if since < before]
        self._tags = {name: one for name, one in self._tags.items() if one[1] >= before}
        if self._own is not None and self._own[1] < before:
            old.append(self._own[0])
            self._own = None
        await self._journal.renew(old)

    async def _rewrite(self, journal: Journal, before: float) -> None:
        """Write old records again, because RabbitMQ up to 4.2 keeps a queue's log from the oldest record on.

        The originals are removed after their copies have come.
        before: records that came before this monotonic time are old.
        """
        if old := {name: self._latest[name] for name, (_, since) in self._tags.items() if since < before}:
            await self._write_records(journal, old)
        if self._own is not None and self._own[1] < before:
            await self._write_open(journal)

    async def close(self, suspects: Mapping[str, Attempts], *, clean: bool) -> None:
        """Write `suspects` to the ledger, and leave it to the next member that has the share.

        suspects: the attempts, by message id, at messages that an earlier delivery may have left unsettled.
        clean: whether there are no other such messages.
        """
        journal = self._journal
        if journal is None:
            return
        await self.write(suspects, ())
        # Else the record stays, and the next member suspects each message that comes again
        if clean and self._own is not None:
            await journal.remove([self._own[0]])
        await answered(journal.flush(), self._seconds)
