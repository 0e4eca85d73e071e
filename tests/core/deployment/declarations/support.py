"""Versions of a service that differ in their handlers, their key or their schedule."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Any

from pydantic import BaseModel

from reliamq import Backoff, Reliamq, ScheduledRun
from tests.support.outbox import running
from tests.support.waiting import eventually


class Order(BaseModel):
    number: int
    account: str


class Refund(BaseModel):
    number: int
    account: str


def events(model: type[Order | Refund], count: int = 20) -> list[Any]:
    return [model(number=number, account=f"account {number}") for number in range(count)]


class Version:
    """One process. Its handler takes the type `handles`, appends to `handled`, and has a single attempt."""

    def __init__(
        self,
        app: Reliamq,
        handles: Any,
        handled: list[Any],
        *,
        topic: str = "orders",
        models: Iterable[type] = (Order, Refund),
        key: Callable[[Any], Any] | None = lambda event: event.account,
        unknown: Any = "wait",
        **options: Any,
    ) -> None:
        self.app = app
        self.topic = app.topic(topic, *models, key=key, unknown=unknown)

        async def handle(event: Any) -> None:
            handled.extend(event if isinstance(event, list) else [event])

        handle.__annotations__["event"] = handles
        app.handler(self.topic, group="billing", effects="repeatable", retry=Backoff(attempts=1), **options)(handle)

    @property
    def is_ready(self) -> bool:
        return self.app.health().ready

    @asynccontextmanager
    async def working(self) -> AsyncIterator[None]:
        """Run a worker, and wait until it is ready, as an orchestrator does."""
        async with self.app, running(self.app.run_worker):
            await eventually(lambda: self.app.health().started and self.is_ready, describe=self.app.health)
            yield

    async def publish(self, messages: Iterable[Any]) -> None:
        for message in messages:
            await self.topic.publish(message)

    async def is_drained(self) -> bool:
        return not any(group.unfinished for group in (await self.app.status()).groups or ())

    async def findings(self, text: str) -> list[str]:
        return [str(finding) for finding in (await self.app.status()).findings if text in str(finding)]


class Cleaner:
    """A process with a schedule named `cleanup`, which appends the time of each run to `runs`."""

    def __init__(self, app: Reliamq, runs: list[int] | None = None, *, module: str = "jobs") -> None:
        self.app = app
        self.runs = [] if runs is None else runs

        async def cleanup(run: ScheduledRun) -> None:
            self.runs.append(int(run.due_at.timestamp()))

        cleanup.__module__ = module
        app.every("*/2 * * * * *", missed="all", effects="repeatable")(cleanup)

    @asynccontextmanager
    async def working(self) -> AsyncIterator[None]:
        async with self.app, running(self.app.run_worker, self.app.run_relay):
            yield

    async def wait_for_runs(self, count: int = 3) -> None:
        """Wait for further runs, and check that each time has had exactly one."""
        count += len(self.runs)
        await eventually(lambda: len(self.runs) >= count, describe=lambda: f"runs: {self.runs}")
        assert self.runs == list(range(self.runs[0], self.runs[-1] + 1, 2)), f"lost or doubled runs: {self.runs}"
