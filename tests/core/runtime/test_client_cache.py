"""When the cache of maintenance clients reuses, replaces and closes a client."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress

import anyio
import pytest

from reliamq.runtime.client_cache import ClientCache, borrow
from reliamq.runtime.inactivity import note_reply
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


class Server:
    """Numbers its clients from 1."""

    def __init__(self) -> None:
        self.count = 0
        self.open: set[int] = set()
        self.state = "up"

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[int]:
        if self.state == "down":
            raise ConnectionError

        self.count += 1
        client = self.count
        self.open.add(client)
        try:
            yield client
        finally:
            self.open.remove(client)

    async def is_usable(self, client: int) -> bool:
        if self.state == "silent":
            await anyio.sleep_forever()
        for _ in range(3 if self.state == "slow" else 0):
            await anyio.sleep(2)
            note_reply()
        return self.state in ("up", "slow")

    async def call(self, seconds: float = 0.0) -> int:
        async with borrow(Server.connect, self, self.is_usable) as client:
            await asyncio.sleep(seconds)
            assert client in self.open
            return client


@asynccontextmanager
async def in_job() -> AsyncIterator[Server]:
    server = Server()
    async with aclosing(ClientCache()) as cache:
        with cache.activated():
            yield server
    assert not server.open


async def test_only_jobs_share_a_client() -> None:
    async with in_job() as server:
        assert await asyncio.gather(server.call(), server.call()) == [1, 1]
        assert await server.call() == 1

    assert [await server.call(), await server.call()] == [2, 3]


@pytest.mark.parametrize("state", ["demoted", "silent"])
async def test_an_unusable_client_is_replaced_without_failing_the_call(state: str) -> None:
    async with in_job() as server:
        await server.call()
        server.state = state

        assert await server.call() == 2
        await eventually(lambda: server.open == {2})


async def test_a_failure_to_connect_is_not_cached() -> None:
    async with in_job() as server:
        server.state = "down"
        with pytest.raises(ConnectionError):
            await server.call()

        server.state = "up"
        assert await server.call() == 1


async def test_a_slow_check_passes_while_the_server_replies() -> None:
    async with in_job() as server:
        await server.call()
        server.state = "slow"

        assert await server.call() == 1


async def test_the_client_of_a_cancelled_call_is_kept_if_it_passes_its_check() -> None:
    async with in_job() as server:
        with suppress(TimeoutError):
            await asyncio.wait_for(server.call(60), 1)

        assert await server.call() == 1


async def test_without_a_check_it_is_replaced_but_stays_open_for_its_other_user() -> None:
    async with in_job() as server:
        server.is_usable = None
        other = asyncio.create_task(server.call(60))
        with suppress(TimeoutError):
            await asyncio.wait_for(server.call(60), 1)

        assert await server.call() == 2
        assert await other == 1
