"""Lets a log report that its broker may have gone back in time (S5). This is not part of the public API."""

from collections.abc import Callable
from dataclasses import dataclass

__all__ = ["History", "Truncation", "history_of"]


@dataclass(frozen=True, slots=True)
class Truncation:
    """The end of a log was lost, and its positions are used again.

    Attributes:
        position: The records up to this position have survived.
        stored_at: When the last surviving record was stored, in Unix seconds; None if that is unknown.
    """

    position: int
    stored_at: float | None


class History:
    """The optional attribute `history` of a log. The defaults suit a broker that never reuses a position.

    Args:
        epoch: Returns a number that changes whenever the log reconnects, because the server may then have older data.
    """

    def __init__(self, epoch: Callable[[], int] = lambda: 0) -> None:
        self.epoch = epoch

    def newest_read(self, topic: str, partition: int) -> int:
        """Return the latest storage time in the batch that `Log.read` has just returned, in Unix nanoseconds.

        Other reads of the partition must not count. Another group may already have read a restored log, and the time
        of its records would hide the loss.
        """
        return 0

    async def truncation(self, topic: str, partition: int, position: int, stored_until: int) -> Truncation | None:
        """Return where a partition was truncated, or None if all records up to a position have survived.

        Args:
            topic: The name of the topic on the broker.
            partition: The partition.
            position: The highest position that was read.
            stored_until: No record up to that position was stored later, in Unix nanoseconds; 0 if that is unknown.
        """
        return None

    async def exists(self, topic: str) -> bool:
        """Return False if the broker has lost what `Log.create` created for a topic, apart from the notes."""
        return True


def history_of(log: object) -> History:
    """Return the history of a log or of an external stream, or the defaults if it has none."""
    history = getattr(log, "history", None)
    return history if isinstance(history, History) else History()
