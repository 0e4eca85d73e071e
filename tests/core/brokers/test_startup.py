"""Waiting, crashes and cancellation while an application opens and closes its connection to a broker."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import anyio
import pytest
from starlette.applications import Starlette

from reliamq import BrokerUnavailable, Reliamq, Settings, Unconfirmed
from reliamq.starlette import attach
from tests.support.local_app import Order
from tests.support.memory_log import MemoryBroker

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


class ScriptedBackend:
    """A networked backend whose publisher runs a task group."""

    def __init__(self) -> None:
        self._backend = MemoryBroker().backend()
        self.capabilities = replace(self._backend.capabilities, networked=True)
        self.is_down = False
        self.confirms = True
        self.attempts = 0
        self.sent: list[str] = []
        self.connected = anyio.Event()
        self.crash = anyio.Event()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)

    @asynccontextmanager
    async def publisher(self) -> AsyncIterator[Any]:
        self.attempts += 1
        if self.is_down:
            raise BrokerUnavailable(self.url, "it is down")

        async def record_and_send(batch: Any, **options: Any) -> Any:
            self.sent += [message.id for message in batch]
            return await (send(batch, **options) if self.confirms else anyio.sleep_forever())

        async with self._backend.publisher() as publisher, anyio.create_task_group() as tasks:
            send = publisher.send
            publisher.send = record_and_send
            tasks.start_soon(self._wait_and_crash)
            self.connected.set()
            yield publisher
            tasks.cancel_scope.cancel()

    async def _wait_and_crash(self) -> None:
        await self.crash.wait()
        raise RuntimeError("the client has crashed")


class Service:
    def __init__(self, folder: Path | None = None) -> None:
        self.backend = ScriptedBackend()
        self.app = Reliamq(Settings(database=folder and f"sqlite:///{folder}/app.db"), backend=self.backend)
        self.orders = self.app.topic("orders", Order, groups=["billing"], key=lambda order: "one key")

    def in_web_server(self) -> AbstractAsyncContextManager[Any]:
        api = Starlette()
        attach(api, self.app, relay="apart")
        return api.router.lifespan_context(api)

    async def publish(self, number: int) -> None:
        await self.orders.publish(Order(number=number), id=str(number))


async def test_startup_fails_at_the_start_deadline() -> None:
    service = Service()
    service.backend.is_down = True
    started = anyio.current_time()

    with pytest.raises(BrokerUnavailable, match="it is down"):
        await service.app.__aenter__()

    assert anyio.current_time() - started == pytest.approx(30, abs=0.1)


async def test_a_cancelled_startup_stops_connecting_and_can_be_repeated() -> None:
    service = Service()
    service.backend.is_down = True
    with anyio.move_on_after(3):
        await service.app.__aenter__()

    attempts = service.backend.attempts
    service.backend.is_down = False
    await anyio.sleep(60)
    assert service.backend.attempts == attempts

    async with service.app:
        await service.publish(1)


async def test_cancelling_a_shutdown_ends_the_wait_for_confirmations() -> None:
    service = Service()
    service.backend.confirms = False
    started = anyio.current_time()

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(2), service.app:
            publishing = asyncio.create_task(service.publish(1))
            await anyio.sleep(1)

    assert anyio.current_time() - started == pytest.approx(2, abs=0.1)
    with pytest.raises(Unconfirmed):
        await publishing


async def test_a_crash_in_the_backend_ends_the_block() -> None:
    service = Service()
    started = anyio.current_time()

    with pytest.RaisesGroup(RuntimeError):
        async with service.app:
            service.backend.crash.set()
            await anyio.sleep(60)

    assert anyio.current_time() - started < 1


async def test_in_a_web_server_publishing_and_closing_raise_a_crash_in_the_backend(tmp_path: Path) -> None:
    service = Service(tmp_path)

    with pytest.RaisesGroup(RuntimeError):
        async with service.in_web_server():
            service.backend.crash.set()
            await anyio.sleep(1)
            (error,) = await asyncio.gather(service.publish(1), return_exceptions=True)

    assert "the client has crashed" in repr(error)


@pytest.mark.full
@pytest.mark.parametrize("steps", range(4))
async def test_no_message_overtakes_those_that_have_waited_for_the_broker(tmp_path: Path, steps: int) -> None:
    service = Service(tmp_path)
    service.backend.is_down = True

    async with service.in_web_server():
        waiting = asyncio.gather(*map(service.publish, range(3)))
        service.backend.is_down = False
        await service.backend.connected.wait()
        for _ in range(steps):
            await asyncio.sleep(0)
        await service.publish(3)
        await waiting

    assert service.backend.sent == ["0", "1", "2", "3"]
