"""Lets a log serve many topics more cheaply than the operations of `Log` can. This is not part of the public API."""

from collections.abc import Awaitable, Callable, Collection, Sequence

from reliamq.logkit.contract import Extent, Log, Record
from reliamq.runtime.read_ahead import Account
from reliamq.runtime.tasks import map_in_chunks

__all__ = ["FastPaths", "fast_paths_of", "for_each"]


class FastPaths:
    """The optional attribute `fast_paths` of a log. The defaults use only the operations of `Log`.

    Attributes:
        concurrency: How many topics or groups are declared, audited or measured at a time.
    """

    concurrency = 8

    def __init__(self, log: Log) -> None:
        self._log = log

    async def read(
        self, topic: str, partition: int, after: int, account: Account, until: float | None
    ) -> Sequence[Record]:
        """Like `Log.read`.

        Args:
            topic: The name of the topic on the broker.
            partition: The partition.
            after: The position after which to read.
            account: Limits the size of the result. The first record is returned whatever its size.
            until: If given, the call may wait until this monotonic time, or until `History.epoch` changes. An empty
                result then does not prove that there are no records.
        """
        return await self._log.read(topic, partition, after)

    async def measure(self, topic: str, positions: Sequence[tuple[int, int]]) -> Sequence[Extent]:
        """Return the result of `Log.measure` for each pair of a partition and a position."""
        return [await self._log.measure(topic, partition, after) for partition, after in positions]

    async def find_expired(self, topic: str, partitions: Collection[int], stored_before: float) -> Collection[int]:
        """Return those of the partitions that may have records that were stored before a time."""
        return partitions


def fast_paths_of(log: Log) -> FastPaths:
    """Return the fast paths of a log, or the defaults if it has none."""
    paths = getattr(log, "fast_paths", None)
    # A log that wraps another may forward its attributes, and must not be bypassed
    return paths if isinstance(paths, FastPaths) and paths._log is log else FastPaths(log)


async def for_each[Item, Result](
    log: Log, call: Callable[[Item], Awaitable[Result]], items: Sequence[Item]
) -> list[Result]:
    """Return the result of a call for each item. The calls start in waves, so that a log can combine their requests."""
    return await map_in_chunks(call, items, fast_paths_of(log).concurrency)
