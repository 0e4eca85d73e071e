"""Remembers the messages of one share that a member has, and what the broker and the share's ledger must still be told.

Nothing here awaits.  The base class, which all backends use, decides which message is delivered next.  This module adds
RabbitMQ's delivery tags, and the attempts for the ledger.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from reliamq.parts.attempts import NONE, Attempts
from reliamq.parts.watermark import Watermark
from reliamq.parts.window import Entry, Window
from reliamq.spi import Message
from reliamq_rabbitmq.wire.channel import Received

__all__ = ["Held", "ShareWindow"]

ON_ITS_WAY = 0
"""The tag of a message that was given back and has not come again."""


@dataclass(slots=True)
class Held:
    """A message that this member has received and not finished.

    tag: the broker's number for the delivery.  since: when the delivery came, in monotonic seconds.
    name: stands for the message's id here and in the ledger, and is the same in all its deliveries.
    """

    message: Message
    tag: int
    since: float
    name: str


class ShareWindow(Window[Held]):
    """Remembers the messages of one share that a member has, and what the broker must still be told about them.

    restored: the attempts that the ledger had, by message id.
    suspicious: whether an earlier member died or lost its connection while it had the share.
    wall_ahead: returns by how many seconds the wall clock, which ledgers use, is ahead of the monotonic clock.
    """

    def __init__(self, restored: dict[str, Attempts], *, suspicious: bool, wall_ahead: Callable[[], float]) -> None:
        super().__init__()
        # The ledger adds to `restored` while it is still being read
        self._restored, self.suspicious, self._wall_ahead = restored, suspicious, wall_ahead
        self._positions = itertools.count(1)
        self._watermark = Watermark()
        self._by_name: dict[str, list[Entry[Held]]] = {}  # several where a message was published twice
        self._renewing: dict[str, list[Entry[Held]]] = {}
        self._gone: set[int] = set()  # positions of messages that were finished on their way
        self._finished: list[int] = []
        self._changed: dict[str, Entry[Held]] = {}
        self._ended: list[str] = []
        self.caught_up = False
        """A message came that nobody had before, so that all messages that a former member had have come."""

    # --- what comes ------------------------------------------------------------------------------------------------

    def take_in(
        self, received: Received, message: Message, carried: Attempts, *, now: float, name: str | None = None
    ) -> bool:
        """Add a message that the broker delivered, and return whether something must now be written to the broker.

        carried: the attempts in the headers of the message.  now: monotonic seconds.
        name: tells the message from others in all its deliveries; None: its id does.
        """
        held = Held(message, received.tag, now, name or message.id)
        self._watermark.deliver(received.tag)
        if received.redelivered and (known := self._known(held)) is not None:
            return self._renewed(known, received.tag, now)
        if not received.redelivered and not self.caught_up:
            self.caught_up = True
            self._ended += self._restored  # their messages are gone
            self._restored.clear()
        return self._add(received, held, self._restored.pop(held.name, carried), now)

    def _known(self, held: Held) -> Entry[Held] | None:
        """Return the entry of a message that the broker delivers again; None if it was not here."""
        renewing = self._renewing.get(held.name)
        if renewing:  # this member asked for it
            return renewing.pop(0)
        # The broker may also take a message back without telling anybody
        known = self._by_name.get(held.name) if self.caught_up else None
        # With another id it may be a twin that another program's consumer gave back, which must be handled too
        return known[0] if known and known[0].content.message.id == held.message.id else None

    def _renewed(self, entry: Entry[Held], tag: int, now: float) -> bool:
        before, entry.content.tag, entry.content.since = entry.content.tag, tag, now
        if before != ON_ITS_WAY:  # the queue has forgotten that delivery, and the channel has not
            self._finish(before)
        if entry.position in self._gone:  # it was finished on its way
            self._gone.discard(entry.position)
            self._finish(tag)
        return bool(self._finished)

    def _add(self, received: Received, held: Held, known: Attempts, now: float) -> bool:
        entry = Entry(next(self._positions), held.message.key, held.message.size, held)
        entry.failures, entry.crashes, entry.apart = known.failures, known.crashes, known.gave_way
        due = known.due - self._wall_ahead()
        waits = due > now  # then nobody has had the message since it was put off
        entry.due = due if waits else 0.0
        # A member that died may have had the messages that come again
        entry.redelivered = not waits and ((self.suspicious and received.redelivered) or known.redelivered)
        self._by_name.setdefault(held.name, []).append(entry)
        self.add(entry, waits=entry.apart or (waits and entry.key is None))
        if known.begun:
            self.note(entry)  # this start has ended: should this member die now, it did not die over it
        return known.begun

    # --- what goes to the broker -----------------------------------------------------------------------------------

    def note(self, entry: Entry[Held]) -> None:
        """Remember that the ledger must be told of the attempts at a message."""
        first = self._by_name[entry.content.name][0]
        if entry is first:  # of two copies the first has the record
            self._changed[entry.content.name] = entry

    def forget(self, entry: Entry[Held]) -> None:
        """Remember to acknowledge a finished message, and to remove its record from the ledger."""
        self._acknowledge(entry)
        name = entry.content.name
        copies = self._by_name[name]
        copies.remove(entry)
        self._changed.pop(name, None)
        if copies:
            self._changed[name] = copies[0]  # the record was about the finished copy
        else:
            del self._by_name[name]
            self._ended.append(name)

    def _acknowledge(self, entry: Entry[Held]) -> None:
        if entry.content.tag == ON_ITS_WAY:
            self._gone.add(entry.position)
        else:
            self._finish(entry.content.tag)

    def _finish(self, tag: int) -> None:
        self._finished.append(tag)
        self._watermark.finish(tag)

    def acks(self) -> tuple[int | None, Sequence[int]]:
        """Return the tags to acknowledge: all up to the first value, if it is not None, and those in the second.

        Each tag is returned only once.
        """
        mark = self._watermark.advance() or 0
        finished, self._finished = self._finished, []
        below = [tag for tag in finished if tag <= mark]
        # The broker closes the channel for a tag that is acknowledged already (AMQP 0-9-1, basic.ack)
        return (max(below) if below else None), [tag for tag in finished if tag > mark]

    def changes(self) -> tuple[Mapping[str, Attempts], Sequence[str]]:
        """Return what the ledger must be told: new attempts by message id, and ids whose records can be removed."""
        changed, self._changed = self._changed, {}
        ended, self._ended = self._ended, []
        attempts = {name: self._attempts(entry) for name, entry in changed.items()}
        kept = {name: one for name, one in attempts.items() if one != NONE}  # a message without any needs no record
        ended += [name for name in attempts if name not in kept]
        return kept, [name for name in ended if name not in kept]

    def not_written(self, changed: Iterable[str], ended: Sequence[str]) -> None:
        """Let `changes` return again what could not be written to the ledger.  Both arguments: message ids."""
        for name in changed:
            if name in self._by_name:
                self._changed.setdefault(name, self._by_name[name][0])
        self._ended += ended

    @property
    def owes_ledger(self) -> bool:
        """Whether the ledger must still be told of some changes."""
        return bool(self._changed or self._ended)

    @property
    def owes(self) -> bool:
        """Whether an earlier member died or lost its connection, and some of its messages may still come."""
        return self.suspicious and not self.caught_up

    def suspects(self) -> Mapping[str, Attempts]:
        """Return the attempts, by message id, at messages that an earlier delivery may have left unsettled."""
        # Also those that the ledger had, and whose messages the broker has not delivered to this member yet
        return {
            entry.content.name: self._attempts(entry) for entry in self.entries() if entry.redelivered
        } | self._restored

    # --- renewing --------------------------------------------------------------------------------------------------

    def is_old(self, before: float) -> bool:
        """Return whether an unfinished message here was delivered before a moment.  before: monotonic seconds."""
        return any(entry.content.tag != ON_ITS_WAY and entry.content.since < before for entry in self.entries())

    @property
    def is_renewing(self) -> bool:
        """Whether messages that were given back, to be delivered again, are still on their way."""
        return any(entry.content.tag == ON_ITS_WAY for entries in self._renewing.values() for entry in entries)

    def renew(self) -> None:
        """Prepare for a new channel, where the broker delivers all unfinished messages again, in order."""
        # Handlers go on.  A message that was finished before it came again is acknowledged when it comes.  All others
        # that are finished are acknowledged already.
        late = [entry for entries in self._renewing.values() for entry in entries if entry.position in self._gone]
        self._watermark, self._renewing = Watermark(), {}
        for entry in sorted([*self.entries(), *late]):
            entry.content.tag = ON_ITS_WAY
            self._renewing.setdefault(entry.content.name, []).append(entry)

    def _attempts(self, entry: Entry[Held]) -> Attempts:
        return Attempts(
            failures=entry.failures,
            crashes=entry.crashes,
            begun=entry.begun,
            gave_way=entry.apart,
            due=entry.due + self._wall_ahead() if entry.due else 0.0,
            redelivered=entry.redelivered,
        )
