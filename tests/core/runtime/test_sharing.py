"""The reference counter closes each resource once, after its last user, whatever is cancelled or fails."""

import asyncio
import itertools
import os
import random
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field

import anyio
import pytest

from reliamq.runtime.sharing import KEEP_ALIVE_SECONDS, KeepAlive, Shared
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = pytest.mark.anyio


@dataclass(eq=False)
class Client:
    address: str
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)
    is_open: bool = True


class Server:
    """Opens and closes clients in a random number of iterations of the event loop."""

    def __init__(self, seed: int = 0, failure_rate: float = 0.0) -> None:
        self.random = random.Random(seed)
        self.clients: list[Client] = []
        self._failure_rate = failure_rate

    @property
    def open_addresses(self) -> list[str]:
        return [client.address for client in self.clients if client.is_open]

    async def pause(self, longest: int = 5) -> None:
        for _ in range(self.random.randint(0, longest)):
            await asyncio.sleep(0)

    def fail_sometimes(self) -> None:
        if self.random.random() < self._failure_rate:
            raise ConnectionError

    @asynccontextmanager
    async def connect(self, address: str) -> AsyncIterator[Client]:
        with suppress(*self.random.choice([(), (asyncio.CancelledError,)])):  # as some client libraries do
            await self.pause()
        self.fail_sometimes()

        client = Client(address)
        self.clients.append(client)
        yield client

        await self.pause()
        client.is_open = False
        self.fail_sometimes()


@pytest.mark.parametrize("replace_after_error", [False, True])
@pytest.mark.parametrize("seed", range(3))
async def test_a_resource_is_open_for_every_user_and_closed_after_the_last(seed, replace_after_error):
    server = Server(seed, failure_rate=0.15)
    shared = Shared(server.connect, replace_after_error=replace_after_error)

    async def use(scope, keep_alive):
        address = server.random.choice("ab")
        await server.pause(15)
        with scope, suppress(ConnectionError):
            if server.random.random() < 0.2:
                await keep_alive.get(shared.instance(address))

            async with shared.use(address) as client:
                try:
                    await server.pause()
                    server.fail_sometimes()
                finally:
                    assert (client.address, client.is_open) == (address, True)

    async def close(keep_alive):
        await server.pause(30)
        with suppress(ConnectionError):
            await keep_alive.aclose()

    async def cancel(target):
        await server.pause(30)
        target.cancel()

    for _ in range(100):
        tasks_before = asyncio.all_tasks()
        keep_alive = KeepAlive()
        scopes = [anyio.CancelScope() for _ in range(5)]
        users = [asyncio.create_task(use(scope, keep_alive)) for scope in scopes]
        cancellations = map(cancel, server.random.choices([*scopes, *users], k=5))

        results = await asyncio.gather(*users, *cancellations, close(keep_alive), return_exceptions=True)

        assert not [result for result in results if isinstance(result, Exception)]
        assert server.open_addresses == []
        assert asyncio.all_tasks() <= tasks_before


async def test_cancelling_the_first_user_does_not_interrupt_the_opening_for_the_second():
    may_open = asyncio.Event()
    attempts = itertools.count(1)

    @asynccontextmanager
    async def connect():
        attempt = next(attempts)
        await may_open.wait()
        yield attempt

    async def use():
        async with shared.use() as attempt:
            return attempt

    shared = Shared(connect)
    first = asyncio.create_task(use())
    second = asyncio.create_task(use())
    await anyio.wait_all_tasks_blocked()
    first.cancel()
    await asyncio.wait([first])
    may_open.set()

    assert await second == 1


async def test_all_waiting_users_get_the_error_of_opening_and_a_retry_opens_again():
    attempts = itertools.count(1)

    @asynccontextmanager
    async def connect():
        if (attempt := next(attempts)) == 1:
            raise ConnectionError
        yield attempt

    async def use():
        with pytest.raises(ConnectionError):
            async with shared.use():
                pass
        async with shared.use() as attempt:
            return attempt

    shared = Shared(connect)
    assert min(await asyncio.gather(use(), use())) == 2


@pytest.mark.parametrize("replace_after_error", [False, True])
async def test_an_error_of_a_user_replaces_the_resource_only_on_request(replace_after_error):
    shared = Shared(Server().connect, replace_after_error=replace_after_error)

    async with shared.use("a") as first:
        with suppress(KeyError):
            async with shared.use("a"):
                raise KeyError

        async with shared.use("a") as later:
            assert first.is_open
            assert (later is not first) == replace_after_error


@pytest.mark.usefixtures("virtual_time")
async def test_a_resource_is_kept_alive_while_it_is_requested():
    server = Server()
    shared = Shared(server.connect)

    async with aclosing(KeepAlive()) as keep_alive:
        first = await keep_alive.get(shared.instance("a"))
        await keep_alive.get(shared.instance("b"))

        for expected in (["a", "b"], ["a"]):
            await asyncio.sleep(KEEP_ALIVE_SECONDS * 0.6)
            assert await keep_alive.get(shared.instance("a")) is first
            assert server.open_addresses == expected

    assert server.open_addresses == []


def test_each_thread_has_its_own_instance():
    server = Server()
    shared = Shared(server.connect)
    all_inside = threading.Barrier(4, timeout=TIMEOUT_SECONDS)

    async def use():
        for _ in range(20):
            async with shared.use("a") as client, shared.use("a") as again:
                all_inside.wait()
                assert client is again
                assert client.loop is asyncio.get_running_loop()

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda _: asyncio.run(use()), range(4)))

    assert len(server.clients) == 80
    assert server.open_addresses == []


def test_another_event_loop_can_release_a_resource():
    server = Server()
    stack = AsyncExitStack()

    with asyncio.Runner() as first:
        first.run(stack.enter_async_context(Shared(server.connect).use("a")))
        asyncio.run(stack.aclose())

        assert server.open_addresses == []


def test_a_resource_stays_open_for_its_user_while_the_event_loop_shuts_down():
    server = Server()
    seen_at_shutdown = []

    async def use():
        async with Shared(server.connect).use("a"):
            try:
                await anyio.sleep_forever()
            finally:
                await asyncio.sleep(0.01)
                seen_at_shutdown.extend(server.open_addresses)

    async def leave_running():
        task = asyncio.create_task(use())
        await anyio.wait_all_tasks_blocked()
        return task

    asyncio.run(leave_running())

    assert (seen_at_shutdown, server.open_addresses) == (["a"], [])


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_forked_process_neither_uses_nor_closes_the_instance_of_its_parent():
    shared = Shared(Server().connect)
    stack = AsyncExitStack()

    async def use():
        async with shared.use("a") as client:
            return client

    with asyncio.Runner() as parent:
        inherited = parent.run(stack.enter_async_context(shared.use("a")))
        if (child := os.fork()) == 0:
            is_separate = False
            try:
                own = asyncio.run(use())
                is_separate = inherited.is_open and not own.is_open
            finally:
                os._exit(0 if is_separate else 1)

        assert os.waitpid(child, 0)[1] == 0
        assert parent.run(use()) is inherited
        parent.run(stack.aclose())
