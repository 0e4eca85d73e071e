"""reliamq as a contestant: an application with the settings that it has by itself, on whatever broker the URL says."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta

import anyio

from benchmarks.measuring import CALLERS, Clock, Reading, Send, call_side_by_side
from benchmarks.orders import TEXT, Order, order
from reliamq import Reliamq
from reliamq.settings import Settings
from reliamq.topics import Topic

__all__ = ["consume", "publish", "publishing", "round_trip"]

GROUP = "bench"


def make(url: str, topic: str) -> tuple[Reliamq, Topic[Order]]:
    """Return the application and its topic."""
    app = Reliamq(Settings(broker=url))
    return app, app.topic(topic, Order, key=lambda order: order.account, groups=[GROUP], retention=timedelta(0))


@asynccontextmanager
async def publishing(url: str, topic: str, text: str = TEXT) -> AsyncIterator[Send]:
    """Give the ``with`` block a function that makes an order and publishes it."""
    app, orders = make(url, topic)

    async def send(number: int) -> None:
        await orders.publish(order(number, text))

    async with app:
        yield send


async def publish(url: str, topic: str, messages: int, text: str = TEXT) -> Reading:
    """Let all callers publish so many orders between them."""
    async with publishing(url, topic, text) as send:
        return await call_side_by_side(messages, send)


async def consume(url: str, topic: str, messages: int) -> Reading:
    """Run a worker until its handler, which does nothing, has had so many orders."""
    app, orders = make(url, topic)
    clock, stop = Clock(messages), anyio.Event()

    @app.handler(orders, group=GROUP, effects="repeatable")
    async def handle(order: Order) -> None:
        clock.handled()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_worker, stop)
        await clock.finished.wait()
        stop.set()
    return clock.reading


async def round_trip(url: str, topic: str, messages: int) -> tuple[Reading, Reading]:
    """Publish so many orders, consume them, and return the readings of both."""
    async with publishing(url, topic) as send:
        await call_side_by_side(CALLERS, send)  # this opens the connections
        published = await call_side_by_side(messages, send)
    return published, await consume(url, topic, CALLERS + messages)
