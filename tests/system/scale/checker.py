"""Compares the clients' records with the handlers' rows. It uses nothing of reliamq."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

MAX_TIMES_THE_MEAN = 2


class Effect(NamedTuple):
    """A handler's row. `milliseconds` runs from the event's commit, and is None if the event was never committed."""

    number: int
    worker: str
    milliseconds: float | None


def wrong_effects(keys: Mapping[int, str], effects: Sequence[Effect]) -> dict[str, list[int]]:
    """Return the numbers of the events for each kind of violation that occurred.

    Args:
        keys: The key of each event whose request succeeded. The events of a key were sent in ascending order.
        effects: All effects, in the order in which the handlers ran.
    """
    copies = Counter(effect.number for effect in effects)
    reordered = []
    highest: dict[str, int] = {}
    for number in filter(keys.__contains__, copies):
        if number < highest.get(keys[number], number):
            reordered.append(number)
        else:
            highest[keys[number]] = number

    violations = {
        "lost": [number for number in keys if number not in copies],
        "duplicated": [number for number, count in copies.items() if count > 1],
        "reordered": reordered,
        "applied without a commit": [effect.number for effect in effects if effect.milliseconds is None],
    }
    return {kind: numbers for kind, numbers in violations.items() if numbers}


def shares(workers: Collection[str], effects: Collection[Effect]) -> dict[str, float]:
    """Return each worker's number of effects, divided by the mean."""
    counts = Counter(effect.worker for effect in effects)
    return {worker: counts[worker] * len(workers) / max(len(effects), 1) for worker in workers}


def imbalances(shares: Mapping[str, float]) -> Iterator[str]:
    for worker, share in shares.items():
        if not share:
            yield f"{worker} had no work"
        elif share > MAX_TIMES_THE_MEAN:
            yield f"{worker} had {share:.2f} times the mean"
