"""The contract for a log-based broker: nine required operations, their value types, and optional protocols."""

from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Protocol, runtime_checkable

from reliamq.spi import Finding, Message, RejectionReason
from reliamq.spi.values import value

END_OF_LOG = 2**62
"""No record of a `Log` has this position or a higher one."""
ERA = 10**20
"""A position in a `ForeignStream` is the broker's own number, plus ERA times the stream's creation time."""


@value
class Record:
    """One message in the log of one partition.

    Attributes:
        share: The partition.
        key: The message key. None is distinct from an empty key.
        attributes: Arbitrary strings, by name.
        body: The payload.
        position: A positive number that the broker assigns. It increases within a log, possibly with gaps. It must
            never be reused, even after a data loss, or groups would skip records.
    """

    share: int
    key: bytes | None
    attributes: Mapping[str, str]
    body: bytes
    position: int = 0


@value
class Note:
    """An entry in the broker's key-value store, which is replaced as a whole.

    Attributes:
        place: The key: names separated by dots.
        content: The value. In `Log.write`, empty content deletes the note that has this revision.
        revision: A positive number that this key has never had before. In `Log.write`, it is the compare-and-set
            condition: 0 requires that the note does not exist, and None writes unconditionally.
    """

    place: str
    content: bytes
    revision: int | None = None


@value
class Extent:
    """Describes the records of a log after a position. Times are Unix seconds by the broker's clock.

    Attributes:
        count: The number of these records.
        first_at: When the first of them was stored, or None if there is none.
        end: A position that no stored record exceeds, and that every future record exceeds.
        now: The current time.
    """

    count: int
    first_at: float | None
    end: int
    now: float


class Refused(Exception):
    """A record is certainly not stored.

    Args:
        reason: The kind of rejection.
        detail: What happened, why, and what to do.
    """

    def __init__(self, reason: RejectionReason, detail: str) -> None:
        self.reason = reason
        super().__init__(detail)


class Log(Protocol):
    """A client of a broker that has a log for each partition of each topic, and a key-value store of notes.

    All tasks of one event loop share this object, and call it concurrently. It must reconnect by itself after a
    failure. A name consists of at most 100 ASCII letters, digits and `_-~=`.

    Every call must end in bounded time, and may raise only `BrokerUnavailable` and `ConfigurationError`. After an error
    or a cancellation, the call may still have taken effect. Everything that a call reports as stored must be as durable
    as the audit says.

    Attributes:
        atomic: Whether `append` stores either all its records or none. If not, the kit sends the records of a key one
            at a time.
    """

    atomic: bool

    @property
    def largest(self) -> int:
        """The maximum size of a whole record or note in bytes, at least 512 KiB. It may be a class attribute."""

    async def create(self, topics: Sequence[str]) -> None:
        """Create the storage for notes and for these topics, unless it exists. Processes may call this concurrently."""

    async def inspect(self, topic: str) -> Mapping[str, Mapping[str, object]]:
        """Return the live settings that the audit rules check, by resource (such as a server), without changing them.

        The value of a setting that cannot be read is an exception that says how to make it readable.
        """

    async def append(self, topic: str, records: Sequence[Record]) -> Sequence[int | Exception]:
        """Append records in order, each to the log of its partition.

        No record may become readable before a record with a lower position. Raise an error only if nothing was sent.

        Returns:
            For each record its position, or `Refused` if it is certainly not stored, or any other exception if it is
                possibly stored.
        """

    async def read(self, topic: str, share: int, after: int) -> Sequence[Record]:
        """Return the next records after a position, in order and without skipping any: up to 500, or a few MB.

        If there are none, wait for the first, and return an empty sequence after at most 5 seconds.
        """

    async def measure(self, topic: str, share: int, after: int) -> Extent:
        """Describe the records after a position. This must be fast, even for millions of records."""

    async def trim(self, topic: str, share: int, position: int, stored_before: float) -> None:
        """Delete the records up to and including a position that were stored before a time (Unix seconds)."""

    async def notes(self, pattern: str, limit: int) -> Sequence[Note]:
        """Return the first `limit` notes whose keys match a pattern, oldest write first.

        In the pattern, `*` matches any name. It may match dots too, because the kit chooses its keys so that this makes
        no difference. The result must reflect every confirmed write. If `create` was never called, it is empty.
        """

    async def count(self, pattern: str) -> int:
        """Return how many notes match a pattern, as in `notes`."""

    async def write(self, notes: Sequence[Note]) -> Sequence[int | None]:
        """Store or delete notes with distinct keys, in order, each only if its condition holds at that moment.

        Returns:
            For each note its new revision (any number after a deletion), or None if its condition did not hold.
        """

    async def aclose(self) -> None:
        """Close the connections. No other call is in progress at this point."""


@runtime_checkable
class PagedNotes(Protocol):
    """Two optional operations of a `Log` that make very large dead-letter queues fast."""

    def scan_notes(self, pattern: str) -> AsyncGenerator[Sequence[Note]]:
        """Yield the notes that match a pattern, as in `Log.notes`, but in any order and in pages of up to 500.

        A key that exists throughout the scan must be yielded, regardless of concurrent writes. It may be yielded twice.
        """

    async def notes_at(self, places: Sequence[str]) -> Sequence[Note]:
        """Return the notes for up to 500 keys, in any order. The result must reflect every confirmed write."""


class ForeignStream(Protocol):
    """Reads and writes one external topic as a single log, without reconfiguring it (C13).

    Its calls have the same time limits and errors as those of `Log`. If the topic is deleted and recreated, its
    positions must keep increasing. To achieve that, add an increasing multiple of `ERA` to the broker's numbers. Users
    see only the remainder.
    """

    async def join(self, *, reads: bool) -> int:
        """Return the position before the oldest message.

        Args:
            reads: Whether the topic has consumer groups.

        Raises:
            ConfigurationError: The topic is missing, or groups cannot consume it safely.
        """

    async def inspect(self) -> Mapping[str, Mapping[str, object]]:
        """Return the settings that are audited as for any topic, such as its replicas; see `Log.inspect`."""

    async def limits(self) -> Sequence[Finding]:
        """Return a finding with the promise C13 for every guarantee that does not hold on this topic."""

    async def append(self, messages: Sequence[Message]) -> Sequence[int | Exception]:
        """Store messages in the external format, and return the broker's number for each; see `Log.append`."""

    async def read(self, after: int) -> Mapping[int, Message]:
        """Return the next messages by position, as `Log.read` does. Log a warning if any were deleted unread.

        The kit passes each message to `reliamq.spi.Foreign.read`.
        """

    async def measure(self, after: int) -> Extent:
        """Describe the messages after a position."""
