"""The contract for a broker that keeps logs: nine calls, their values, and some optional calls."""

from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Protocol, runtime_checkable

from reliamq.spi import Finding, Message, RejectionReason
from reliamq.spi.values import value

BEYOND = 2**62
"""No record of a `Log` has this position or a higher one."""
ERA = 10**20
"""A position in a `ForeignStream` is the broker's own number, plus ERA times the stream's creation time."""


@value
class Record:
    """Holds one message in the log of one share.

    key: None differs from empty.  attributes: any texts, by name.  position: above 0, and set by the broker.  It grows
    within a log, perhaps with gaps.  It must never come twice, even after a loss of data, or groups would skip records.
    """

    share: int
    key: bytes | None
    attributes: Mapping[str, str]
    body: bytes
    position: int = 0


@value
class Note:
    """A value that the broker keeps at a place, and replaces as a whole.

    place: names with dots between them.  revision: a number above 0 that the note at this place never had before.
    For `Log.write`, `revision` is the condition: 0 if no note may be there yet, and None for no condition.
    A note with empty `content` asks to remove the note that has this revision.
    """

    place: str
    content: bytes
    revision: int | None = None


@value
class Extent:
    """Describes the records of a log that come after a position.  Times are Unix seconds by the broker's clock.

    count: how many there are.  first_at: when the first of them was stored; None if there is none.
    end: a position that no stored record exceeds, and that every future record exceeds.  now: the present time.
    """

    count: int
    first_at: float | None
    end: int
    now: float


class Refused(Exception):
    """Says that a record is certainly not stored.  detail: what happened, why, and what to do."""

    def __init__(self, reason: RejectionReason, detail: str) -> None:
        self.reason = reason
        super().__init__(detail)


class Log(Protocol):
    """Connects to a broker that has a log for each share of each topic, and notes.

    All tasks of one event loop share this object, and call it at the same time.  It must connect again by itself after
    a failure.  A name has at most 100 ASCII letters, digits and `_-~=`.  Each call must end within a limited time,
    and raises only BrokerUnavailable and ConfigurationError.  After an error or a cancellation, it may have had its
    effect.  Whatever a call reports as stored must be as durable as the audit says.

    atomic: True if `append` stores all its records or none.  Otherwise the kit sends a key's records one by one.
    """

    atomic: bool

    @property
    def largest(self) -> int:
        """The most bytes of a whole record or note; at least 512 KiB.  A class attribute will do."""

    async def create(self, topics: Sequence[str]) -> None:
        """Create what the notes and these topics need, unless it exists.  Several processes may do this at once."""

    async def inspect(self, topic: str) -> Mapping[str, Mapping[str, object]]:
        """Return the live settings that the audit's rules judge, for each thing such as a server.  Change nothing.

        If a setting cannot be read, its value is an exception that says how to make it readable.
        """

    async def append(self, topic: str, records: Sequence[Record]) -> Sequence[int | Exception]:
        """Store records in their order, each at the end of the log of its share.  Return the position of each.

        In place of a position, `Refused` means "certainly not stored", and any other exception "perhaps stored".
        Raise an error only if nothing was sent.  No record may become readable before one with a lower position.
        """

    async def read(self, topic: str, share: int, after: int) -> Sequence[Record]:
        """Return the next records after a position, in order and without leaving one out: up to 500, or a few MB.

        If there are none, wait for the first one, and return nothing after at most 5 seconds.
        """

    async def measure(self, topic: str, share: int, after: int) -> Extent:
        """Describe the records after a position.  This must be quick, even if there are millions."""

    async def trim(self, topic: str, share: int, position: int, stored_before: float) -> None:
        """Remove the records up to and including a position, if they were stored before a time (Unix seconds)."""

    async def notes(self, pattern: str, limit: int) -> Sequence[Note]:
        """Return the first `limit` notes whose places match, oldest write first.  `*` is any name.

        You may let `*` match dots too: the kit chooses its places so that this makes no difference.
        The notes must include every confirmed write.  If `create` was never called, there are none.
        """

    async def count(self, pattern: str) -> int:
        """Return how many notes match a pattern, as in `notes`."""

    async def write(self, notes: Sequence[Note]) -> Sequence[int | None]:
        """Store or remove notes at different places, in their order, each only if its condition holds at that moment.

        Return the new revision of each (any number if it was removed), or None if its condition did not hold.
        """

    async def aclose(self) -> None:
        """Close the connections.  No other call is running any more."""


@runtime_checkable
class PagedNotes(Protocol):
    """Two more calls that a `Log` may have, which make it quick with very many dead letters."""

    def scan_notes(self, pattern: str) -> AsyncGenerator[Sequence[Note], None]:
        """Yield the notes that match a pattern, as in `Log.notes`, but in any order and in pages of up to 500.

        No place may be left out that has a note all the time, whatever others write.  A place may come twice.
        """

    async def notes_at(self, places: Sequence[str]) -> Sequence[Note]:
        """Return the notes at up to 500 places, in any order.  They must include every confirmed write."""


class ForeignStream(Protocol):
    """Reads and writes one topic of another program, as a single log, and changes nothing else of it (C13).

    Its calls end and fail as those of `Log` do.  If the topic is deleted and made again, its positions must go
    on growing.  For that, add a growing multiple of `ERA` to the broker's numbers; people see only the remainder.
    """

    async def join(self, *, reads: bool) -> int:
        """Return the position before the oldest message.  reads: whether the topic has groups.

        Raises ConfigurationError if the topic is missing, or if groups cannot read it safely.
        """

    async def inspect(self) -> Mapping[str, Mapping[str, object]]:
        """Return the settings that are judged as for any topic, such as its replicas; see `Log.inspect`."""

    async def limits(self) -> Sequence[Finding]:
        """Return a finding with the promise C13 for everything that cannot be promised on this topic."""

    async def append(self, messages: Sequence[Message]) -> Sequence[int | Exception]:
        """Store messages in the other program's form.  Return the broker's number of each; see `Log.append`."""

    async def read(self, after: int) -> Mapping[int, Message]:
        """Return the next messages by position, as `Log.read` does.  Log a warning if some were removed unread.

        The kit passes each message to `reliamq.spi.Foreign.read`.
        """

    async def measure(self, after: int) -> Extent:
        """Describe the messages after a position."""
