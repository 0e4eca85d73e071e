"""Opens and closes an application. Each entry point runs the steps in `reliamq.app.startup`.

`async with app` connects to the broker, declares the topics, audits the broker and opens the publisher. A broker
without the required durability is rejected before it receives a message (S3). Leaving the block closes everything.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, nullcontext
from types import TracebackType
from typing import Self

from reliamq.app.base import ApplicationBase
from reliamq.app.entry_point import EntryPoint, Role
from reliamq.app.startup import run_steps
from reliamq.brokers import brokers_of
from reliamq.parts._acceptance import apply_acceptance
from reliamq.spi import Finding

__all__ = ["Lifecycle"]


class Lifecycle(ApplicationBase):
    """Opens and closes a `reliamq.Reliamq`."""

    _entry: EntryPoint | None = None  # set while the application is open

    async def __aenter__(self) -> Self:
        """Connect, declare the topics, audit the broker, create missing tables and open the publisher.

        This waits up to `start_deadline` for a networked broker that is unavailable or catching up after a restart.
        With the setting `brokers`, the application opens without an unavailable broker, and connects to it later.
        If the call is cancelled, everything is closed again.

        Raises:
            DurabilityError: The broker is less durable than required (S3).
            BrokerUnavailable: The broker stayed unavailable.
            OSError: The database is unreachable. This, or a SQLAlchemy error, is raised without waiting.
            ConfigurationError: A setting is invalid, or the application is already open.
        """
        if self._defers_to_harness:
            return self

        self._require_closed()
        self._stack = AsyncExitStack()  # prevents a concurrent open
        entry = EntryPoint(self, Role.APPLICATION)
        try:
            async with entry.stack:
                await run_steps(entry)
                self._publisher = entry.publisher
                self._entry = entry
                self._stack = entry.stack.pop_all()
        except BaseException:
            self._mark_closed()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        """Wait up to `publisher.close_deadline` for outstanding confirmations (P7), and close everything."""
        if self._stack is None or self._defers_to_harness:
            return None

        stack = self._stack
        self._stack = AsyncExitStack()  # prevents reopening until everything is closed
        try:
            return await stack.__aexit__(kind, error, trace)
        except BaseExceptionGroup as group:
            _, other_errors = group.split(lambda member: member is error)
            if other_errors is None:
                return False  # propagate the block's own exception, without the group around it
            raise
        finally:
            self._mark_closed()

    def _mark_closed(self) -> None:
        self._stack = None
        self._entry = None
        self._publisher = None
        self._locks = None
        self._sessions = None

    def _opened(self) -> AbstractAsyncContextManager[object]:
        return nullcontext() if self.is_open else self

    @property
    def _outer_entry(self) -> EntryPoint | None:
        """The open application, unless a worker or a relay must repeat its checks."""
        return None if self._features.environment.has_refused else self._entry

    async def _prepare(self, role: Role) -> None:
        """Run the steps of an entry point that leaves nothing open."""
        await run_steps(EntryPoint(self, role))

    async def declare(self) -> Sequence[Finding]:
        """Create missing topics and groups on the broker (S1), and report existing ones that differ."""
        entry = self._entry or EntryPoint(self, Role.DECLARATION)
        if not self.is_open:
            await run_steps(entry)

        specs = self.specs()
        async with AsyncExitStack() as stack:
            for name, (backend, _) in brokers_of(self.backend).split(specs).items():
                await stack.enter_async_context(entry.declaring(name, backend))

            async with self.backend.storage() as storage:
                return apply_acceptance(await storage.declare(specs), self.settings.accepted_findings)

    async def audit(self) -> Sequence[Finding]:
        """Report the broker's live settings that are unsafe, without changing anything (S2)."""
        await self._prepare(Role.QUERY)
        async with self.backend.storage() as storage:
            return apply_acceptance(await storage.audit(self.specs()), self.settings.accepted_findings)
