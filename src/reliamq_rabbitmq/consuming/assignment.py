"""Assigns partitions to workers, evenly within each group and across all groups with as many partitions.

Every consumer computes the same owners, so this calculation is part of the protocol and must never change. It depends
on the group's *rank* among a worker's subscriptions, and assumes that the same workers run all groups of lower rank.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b
from math import ceil

__all__ = ["owners_of"]

TOLERANCE = 4
"""A worker that leads by about a quarter may get another partition. Otherwise, a change of workers would move more."""


def owners_of(workers: tuple[str, ...], partitions: int, rank: int) -> tuple[int, ...]:
    """Return the index in `workers` of each partition's owner. `workers` must be sorted."""
    loads = (0,) * len(workers)
    for lower_rank in range(rank):
        _, loads = _assign(workers, partitions, lower_rank, loads)
    return _assign(workers, partitions, rank, loads)[0]


@lru_cache(maxsize=1024)
def _assign(
    workers: tuple[str, ...], partitions: int, rank: int, earlier_loads: tuple[int, ...]
) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return one group's owners by rendezvous hashing with bounded loads, and the workers' loads afterwards."""
    loads = list(earlier_loads)
    owners: list[int] = []
    unused: list[int] = []
    for partition in range(partitions):
        unused = unused or list(range(len(workers)))
        lowest = min(loads[index] for index in unused)
        scores = {
            index: blake2b(f"{workers[index]}/{rank}/{partition}".encode(), digest_size=8).digest()
            for index in unused
            if loads[index] <= lowest + ceil((lowest - 1) / TOLERANCE)
        }

        owner = max(scores, key=scores.__getitem__) if rank else unused[0]  # see `MemberList.partitions`
        unused.remove(owner)
        owners.append(owner)
        loads[owner] += 1
    return tuple(owners), tuple(loads)
