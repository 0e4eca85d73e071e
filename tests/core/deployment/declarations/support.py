"""Versions of a service that differ in their handlers or their key."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Any

from pydantic import BaseModel

from reliamq import Backoff, Reliamq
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
