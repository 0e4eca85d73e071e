"""Reads the lag of consumer groups from a broker."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field

from reliamq.runtime.inactivity import inactivity_timeout
from reliamq.spi import Backend, BrokerUnavailable, GroupStatus, StatusReader, TellsStatus, TopicSpec

__all__ = ["BrokerStatus", "open_group_reader"]

STATUS_TIMEOUT_SECONDS = 10.0
"""The timeout for reading the status. One second is added for each group."""


@dataclass(frozen=True, slots=True)
class BrokerStatus:
    """The brokers' part of `reliamq.app.Status`. Its `away` is called `errors` here."""

    groups: Sequence[GroupStatus] | None
    undeclared: Sequence[tuple[str, str]]
    errors: Mapping[str, Exception] = field(default_factory=dict)

    @classmethod
    def from_groups(cls, specs: Sequence[TopicSpec], groups: Sequence[GroupStatus] | None) -> BrokerStatus:
        """Return the status of one broker, given the groups that it reported for `specs`."""
        if groups is None:
            return cls(None, [])

        expected = [(spec.name, group.name) for spec in specs for group in spec.groups]
        declared = {(status.topic, status.group) for status in groups}
        return cls(groups, [key for key in expected if key not in declared])


@asynccontextmanager
async def open_group_reader(
    backend: Backend, specs: Sequence[TopicSpec], *, select: Callable[[Sequence[TopicSpec]], Sequence[TopicSpec]] = list
) -> AsyncIterator[Callable[[], Awaitable[Sequence[GroupStatus] | None]]]:
    """Yield a function that returns the status of the groups on one broker, or None if it cannot report any.

    The function connects on its first call. It may raise BrokerUnavailable or NotPermitted, and must not be called
    again after an error. `select` chooses the topics for each call.
    """
    seconds = STATUS_TIMEOUT_SECONDS + sum(len(spec.groups) for spec in specs)
    reader: StatusReader | None = None

    async def read() -> Sequence[GroupStatus] | None:
        nonlocal reader
        if not isinstance(backend, TellsStatus):
            return None

        try:
            async with inactivity_timeout(seconds):
                reader = reader or await stack.enter_async_context(backend.status())
                return await reader.read(select(specs))
        except TimeoutError as error:
            raise BrokerUnavailable(backend.url, f"it did not report its status within {seconds:g} s") from error

    async with AsyncExitStack() as stack:
        yield read
