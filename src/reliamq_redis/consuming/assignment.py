"""Names consumers, and computes their partitions from the names of a group's live consumers.

Every consumer gets an equal number of a topic's partitions. The remainder goes to different workers on different
topics, although consumers exchange only their names: a name ends in `WORKER:RANK/COUNT`, which says that the
subscription is one of that worker's COUNT. From that, each consumer computes the same table for COUNT topics like its
own, and uses row RANK. Both steps use rendezvous hashing with quotas, so few partitions move when a worker joins or
leaves.

Consumers up to version 0.3 have no such suffix. While a group has one of them, all its consumers use that version's
rule. For the same reason, the results of this module must not change unless the suffix does.
"""

from __future__ import annotations

import os
import re
import socket
import time
import uuid
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache

from reliamq.parts.rendezvous import choose_workers

__all__ = ["ConsumerNames", "assigned_partitions"]

SUFFIX = re.compile(r" (?P<worker>[0-9a-f]+):(?P<rank>\d+)/(?P<count>[1-9]\d*)$")
MAX_ROWS = 128
"""Further subscriptions use the table's rows again, because computing it blocks the event loop."""


class ConsumerNames:
    """Names the consumers of one worker."""

    def __init__(self) -> None:
        self._worker = ""
        self._subscriptions: list[tuple[str, str]] = []

    @contextmanager
    def registered(self, topic: str, group: str) -> Iterator[None]:
        """Count a subscription during the block."""
        if not self._subscriptions:  # not in the constructor, which may run before a fork
            self._worker = f"{time.time_ns() // 1000:014x}{uuid.uuid4().hex[:4]}"

        self._subscriptions.append((topic, group))
        try:
            yield
        finally:
            self._subscriptions.remove((topic, group))

    def new_name(self, topic: str, group: str) -> str:
        """Return a unique name for the consumer of a registered subscription. Names and workers sort by age."""
        subscriptions = sorted(set(self._subscriptions))
        suffix = f"{self._worker}:{subscriptions.index((topic, group))}/{len(subscriptions)}"
        return f"{time.time():015.3f} {socket.gethostname()} {os.getpid()} {uuid.uuid4().hex[:8]} {suffix}"


def assigned_partitions(member: str, members: Collection[str], partition_count: int) -> frozenset[int]:
    """Return the partitions of a consumer, given the names of all live consumers of its group."""
    names = sorted(members)
    suffixes = [suffix for name in names if (suffix := SUFFIX.search(name))]
    if len(suffixes) < len(names):
        return frozenset(range(names.index(member), partition_count, len(names)))

    workers = _unique([suffix["worker"] for suffix in suffixes])
    each, remainder = divmod(partition_count, len(workers))

    # Workers may have different subscriptions, so the rank and the count of only one of them apply
    count, _, rank = max((int(suffix["count"]), suffix["worker"], int(suffix["rank"])) for suffix in suffixes)
    table = _spread_remainders(tuple(sorted(workers)), min(count, MAX_ROWS), remainder)
    quotas = {worker: each + (worker in table[rank % len(table)]) for worker in workers}

    own = workers[names.index(member)]
    owners = _choose_workers(f"partitions of {rank}", partition_count, 1, quotas)
    return frozenset(number for number, chosen in enumerate(owners) if own in chosen)


def _unique(workers: Sequence[str]) -> list[str]:
    """Number the consumers of each worker, which may have several in a group."""
    seen = Counter[str]()
    numbered = []
    for worker in workers:
        numbered.append(f"{worker}.{seen[worker]}")
        seen[worker] += 1
    return numbered


@lru_cache(maxsize=64)
def _spread_remainders(workers: tuple[str, ...], rows: int, remainder: int) -> Sequence[Collection[str]]:
    """Return the workers that get one more partition, for each row. What does not divide evenly goes to the oldest."""
    each, rest = divmod(rows * remainder, len(workers))
    quotas = {worker: each + (index < rest) for index, worker in enumerate(workers)}
    return _choose_workers("topics", rows, remainder, quotas)


def _choose_workers(seed: str, items: int, per_item: int, quotas: Mapping[str, int]) -> Sequence[Collection[str]]:
    """Return `per_item` different workers for each item, from those that have a quota."""
    wanted = {f"{seed} {item}": per_item for item in range(items)}
    return list(choose_workers(wanted, {worker: quota for worker, quota in quotas.items() if quota}).values())
