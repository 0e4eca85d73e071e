"""Spreads the partitions that do not divide evenly within their groups over all workers. This does no I/O.

In every version, the first consumers in a group's note own one extra partition each, and a heartbeat preserves their
order. A worker with too few extra partitions therefore swaps places with one that has too many, and released versions
follow. It knows all its own groups, and can only underestimate another worker's load. So each swap makes the loads more
even, and the swaps end even if the workers subscribe to different groups.
"""

import uuid
from collections import defaultdict
from typing import NamedTuple

TOLERANCE = 1e-9
"""Without it, rounding could make a tie look like an improvement to both workers."""


class GroupView(NamedTuple):
    """A group's number of partitions, and the worker of each consumer in the order of the note."""

    partitions: int
    workers: tuple[str, ...]

    @property
    def owners(self) -> tuple[str, ...]:
        """The workers that own an extra partition."""
        return self.workers[: self.partitions % len(self.workers)]


class Balance:
    """One worker's view of all its groups on one broker. A partition's load is its fraction of the topic.

    Attributes:
        worker: Identifies this worker in all its groups.
    """

    def __init__(self) -> None:
        self.worker = uuid.uuid4().hex[:8]
        self._groups: dict[str, GroupView] = {}
        self._swaps: dict[str, int] | None = None

    def observe(self, place: str, group: GroupView) -> None:
        if self._groups.get(place) != group:
            self._groups[place] = group
            self._swaps = None

    def forget(self, place: str) -> None:
        self._groups.pop(place, None)
        self._swaps = None

    def find_swap(self, place: str) -> int | None:
        """Return the index of the consumer in a group whose place this worker should take next, if any."""
        if self._swaps is None:
            self._swaps = self._find_swaps()
        return self._swaps.get(place)

    def _find_swaps(self) -> dict[str, int]:
        loads = defaultdict[str, float](float)
        fair_load = 0.0
        for group in self._groups.values():
            fair_load += len(group.owners) / group.partitions / len(group.workers)
            for owner in group.owners:
                loads[owner] += 1 / group.partitions

        own_load = loads[self.worker]
        if own_load > fair_load - TOLERANCE:  # the rest is for other new workers, so that no partition moves twice
            return {}

        candidates = [
            (loads[owner], place, index)
            for place, group in self._groups.items()
            if self.worker not in group.owners
            for index, owner in enumerate(group.owners)
            if loads[owner] > own_load + 1 / group.partitions + TOLERANCE
        ]
        highest = max((load for load, _, _ in candidates), default=0.0)
        return {place: index for load, place, index in candidates if load == highest}
