"""Rendezvous hashing with bounded loads, which moves few items when a worker joins or leaves.

On Redis, each consumer computes the assignment itself, so the results must not change between versions.
"""

from collections.abc import Mapping
from hashlib import blake2b

__all__ = ["choose_workers"]


def choose_workers(wanted: Mapping[str, int], quotas: Mapping[str, int]) -> dict[str, set[str]]:
    """Return the workers of each item.

    Args:
        wanted: How many different workers each item needs. There must be that many in `quotas`.
        quotas: How many items each worker gets. A worker exceeds its quota only if no other one is left.
    """
    pairs = sorted(
        (blake2b(f"{item} {worker}".encode(), digest_size=8).digest(), item, worker)
        for item, count in wanted.items()
        if count
        for worker in quotas
    )
    chosen = {item: set[str]() for item in wanted}
    loads = dict.fromkeys(quotas, 0)

    excess = 0
    while sum(loads.values()) < sum(wanted.values()):
        for _, item, worker in pairs:
            has_room = loads[worker] < quotas[worker] + excess
            if has_room and len(chosen[item]) < wanted[item] and worker not in chosen[item]:
                chosen[item].add(worker)
                loads[worker] += 1
        excess += 1
    return chosen
