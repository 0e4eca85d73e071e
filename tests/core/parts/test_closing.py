"""Clients are closed even after a cancellation, and when the event loop ends."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

import pytest

from reliamq.parts import closing
from reliamq.parts.presence import Presence
from reliamq.parts.shares import present
from reliamq.runtime import tasks
from reliamq.spi import BrokerUnavailable
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("virtual_time")


class Client:
    """Finishes starting when `may_start` is set."""

    def __init__(self) -> None:
        self.may_start = asyncio.Event()
        self.starting = asyncio.Event()
        self.closed = False

    async def start(self) -> None:
        self.starting.set()
        await self.may_start.wait()

    async def close(self) -> None:
        await asyncio.sleep(0)
        self.closed = True


async def cancelled_while_starting(client: Client) -> None:
    opening = asyncio.ensure_future(closing.start_whole(client.start(), client.close, "the client"))
    await client.starting.wait()
    opening.cancel()
    await asyncio.wait({opening})
    assert opening.cancelled()


def test_a_client_whose_start_is_cancelled_is_closed_when_it_has_started() -> None:
    async def main() -> None:
        client = Client()
        await cancelled_while_starting(client)
        assert not client.closed
        client.may_start.set()
        await eventually(lambda: client.closed)

    asyncio.run(asyncio.wait_for(main(), 2 * closing.CLOSE_SECONDS))


def test_a_client_that_is_still_starting_at_the_end_of_the_event_loop_is_closed() -> None:
    clients: list[Client] = []

    async def main() -> None:
        clients.append(Client())
        await cancelled_while_starting(clients[0])

    asyncio.run(main())
    assert clients[0].closed


async def swallows_a_cancellation() -> None:
    """Ignores a cancellation, as a client library may."""
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(60)
    await asyncio.sleep(60)


def test_a_task_whose_client_swallows_a_cancellation_is_ended() -> None:
    async def main() -> None:
        task = asyncio.create_task(swallows_a_cancellation())
        await asyncio.sleep(0)
        await closing.end_tasks({task})
        assert task.cancelled()

    asyncio.run(asyncio.wait_for(main(), 2 * tasks.INSIST_SECONDS))


class Consumer(Presence):
    async def join(self) -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(60)
        await eventually(self.is_idle)

    def handed(self) -> int:
        return 0

    def unavailable(self, what: str, error: BaseException) -> BrokerUnavailable:
        return BrokerUnavailable("", what)


def test_a_consumer_whose_client_swallows_a_cancellation_leaves_immediately() -> None:
    async def main() -> None:
        consumer = Consumer("a consumer", logging.getLogger(), ())
        async with present(consumer, name="a consumer"):
            with consumer.asking():
                await asyncio.sleep(0.01)

    asyncio.run(asyncio.wait_for(main(), 1))
