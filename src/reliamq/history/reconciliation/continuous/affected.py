"""Arithmetic on the counts of affected groups. Each result has one entry for each topic and group, worst first."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Sequence

from reliamq.history.results import AffectedGroup

__all__ = ["difference_of", "maximum_of", "sum_of"]


def sum_of(groups: Iterable[AffectedGroup]) -> Sequence[AffectedGroup]:
    """Add up the entries of each group."""
    return _combine((), groups, operator.add)


def difference_of(whole: Iterable[AffectedGroup], part: Iterable[AffectedGroup]) -> Sequence[AffectedGroup]:
    """Return by how much each count of `whole` exceeds that of `part`."""
    return _combine(whole, part, lambda first, second: max(0, first - second))


def maximum_of(first: Iterable[AffectedGroup], second: Iterable[AffectedGroup]) -> Sequence[AffectedGroup]:
    """Return the higher of each pair of counts."""
    return _combine(first, second, max)


def _combine(
    initial: Iterable[AffectedGroup], others: Iterable[AffectedGroup], operation: Callable[[int, int], int]
) -> Sequence[AffectedGroup]:
    groups = {(group.topic, group.group): group for group in initial}
    for other in others:
        key = (other.topic, other.group)
        known = groups.get(key) or AffectedGroup(*key)
        diverged = operation(known.diverged, other.diverged)
        groups[key] = AffectedGroup(
            *key,
            service=other.service or known.service,  # a check that could not read the service does not know it
            missing=operation(known.missing, other.missing),
            unknown=max(operation(known.unknown, other.unknown), diverged),
            diverged=diverged,
        )

    return tuple(sorted((group for group in groups.values() if group.missing or group.unknown), key=_severity))


def _severity(group: AffectedGroup) -> tuple[int, int, int, str, str]:
    return -group.missing, -group.diverged, -group.unknown, group.topic, group.group
