"""Observes which messages a consumer group may still receive."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace

from reliamq.brokers import Brokers, open_group_reader
from reliamq.spi import BrokerUnavailable, GroupSpec, GroupStatus, NotPermitted, TopicSpec

__all__ = ["Backlog", "BacklogReader", "open_backlog"]

MARGIN_SECONDS = 2.0


@dataclass(frozen=True, slots=True)
class Backlog:
    """What a group may still receive from one topic.

    Attributes:
        total: The number of messages that are pending, in flight or waiting for a retry. Zero is never an estimate.
        oldest_seconds: When `BacklogReader.read` returned, no pending message except the hidden ones had been confirmed
            longer ago than this. It is infinite if the age is unknown, and 0 if `total` is 0.
        hidden: An upper bound of the number of pending messages that `oldest_seconds` ignores (non-blocking retries).
        hidden_ids: The ids of the hidden messages, or None if the broker cannot list them.
        is_declared: False if the broker has no such group, so that nothing is pending.
    """

    total: int
    oldest_seconds: float
    hidden: int
    hidden_ids: frozenset[str] | None
    is_declared: bool


class BacklogReader:
    """Reads backlogs from an application's brokers. Create it with `open_backlog`."""

    def __init__(self, brokers: Brokers, specs: Sequence[TopicSpec]) -> None:
        self._brokers = brokers
        self._specs = {spec.name: spec for spec in specs}

    async def read(self, groups: Collection[tuple[str, str]]) -> Mapping[tuple[str, str], Backlog | str]:
        """Return the backlog of each (topic, group), or the reason why it is unknown. They may be another service's."""
        return {(topic, group): await self._read_group(topic, group) for topic, group in groups}

    async def _read_group(self, topic: str, group: str) -> Backlog | str:
        backend = self._brokers.backend_for(topic)
        spec = replace(self._specs.get(topic) or TopicSpec(topic), groups=(GroupSpec(group),))
        try:
            async with open_group_reader(backend, [spec]) as read_groups:
                statuses = await read_groups()
        except (BrokerUnavailable, NotPermitted) as error:
            return str(error)

        if statuses is None:
            return f"backend '{backend.name}' does not report consumer lag"
        return _from_status(statuses[0]) if statuses else Backlog(0, 0.0, 0, frozenset(), is_declared=False)


def _from_status(status: GroupStatus) -> Backlog:
    if "unfinished" in status.estimates or "oldest_seconds" in status.estimates:
        return Backlog(max(1, status.unfinished), math.inf, 0, frozenset(), is_declared=True)

    age = 0.0 if status.oldest_seconds is None else status.oldest_seconds + MARGIN_SECONDS
    return Backlog(status.unfinished, age, status.retrying, None if status.retrying else frozenset(), is_declared=True)


@asynccontextmanager
async def open_backlog(brokers: Brokers, specs: Sequence[TopicSpec]) -> AsyncIterator[BacklogReader]:
    """Yield a reader that connects on first use."""
    yield BacklogReader(brokers, specs)
