"""Quiet subscriptions have no timers in the core, and still react at once."""

import asyncio
import logging
from collections import Counter
from contextlib import asynccontextmanager
from datetime import timedelta

import anyio
import pytest

from reliamq import Reliamq, RetryAfter, Settings
from reliamq.consuming.settlement import Settler
from reliamq.parts.presence import Presence
from reliamq.parts.shares import ShareSubscription, present
from reliamq.runtime.waits import Reason
from reliamq.spi import Ack, Retry
from reliamq.telemetry.health import ComponentHealth
from tests.support.local_app import Order, working
from tests.support.memory_log import MemoryBroker
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


class SilentMember(Presence):
    handed = unavailable = None

    async def join(self):
        self.joined = True
        await asyncio.Event().wait()


class SilentSubscription(ShareSubscription):
    _allows_long_waits = True  # see `reliamq.runtime.long_waits`

    message = write = None


@asynccontextmanager
async def subscribe_without_timers(self, topic, group, *, lease):
    member = SilentMember(group, logging.getLogger(), ())
    subscription = SilentSubscription(member, {}, group, lease, logging.getLogger())
    async with present(member, subscription.watch(), name=group):
        yield subscription


def create_app(broker, handled, groups=1):
    app = Reliamq(Settings(), backend=broker.backend(partitions=1))
    orders = app.topic("orders", Order)

    async def handle(order: Order) -> None:
        handled.append(anyio.current_time())

    for number in range(groups):
        app.handler(orders, group=f"group-{number}", effects="repeatable")(handle)
    return app, orders


async def test_a_hundred_quiet_subscriptions_set_no_more_timers_than_one(monkeypatch):
    monkeypatch.setattr("reliamq.logkit.LogBackend.subscription", subscribe_without_timers)
    loop = asyncio.get_running_loop()
    call_at = loop.call_at
    timers = Counter()

    def count(*arguments, **options):
        timers[groups] += 1
        return call_at(*arguments, **options)

    for groups in (1, 100):
        app, _ = create_app(MemoryBroker(), [], groups)
        async with working(app):
            await anyio.sleep(5.5)
            with monkeypatch.context() as patch:
                patch.setattr(loop, "call_at", count)
                await anyio.sleep(30)

    assert timers[100] <= timers[1] + 10


async def test_the_first_message_after_a_quiet_time_is_handled_at_once():
    handled = []
    app, orders = create_app(MemoryBroker(), handled)

    async with working(app):
        await anyio.sleep(70.5)
        published_at = anyio.current_time()
        await orders.publish(Order(number=1))
        await eventually(lambda: handled)

    assert handled == [pytest.approx(published_at, abs=0.1)]


async def test_a_blocking_retry_after_a_quiet_time_is_delivered_only_once_more(monkeypatch):
    settled = []
    add = Settler.add
    monkeypatch.setattr(Settler, "add", lambda settler, outcome: settled.append(type(outcome)) or add(settler, outcome))
    app = Reliamq(Settings(), backend=MemoryBroker().backend(partitions=1))
    orders = app.topic("orders", Order, key=lambda order: "ada")

    @app.handler(orders, group="billing", effects="repeatable")
    async def fail_once(order: Order) -> None:
        if not settled:
            raise RetryAfter(timedelta(seconds=5))

    async with working(app):
        await anyio.sleep(10)
        await orders.publish(Order(number=1))
        await eventually(lambda: Ack in settled)

    assert settled == [Retry, Ack]


async def test_a_pause_ends_the_wait_of_an_idle_consumer(monkeypatch):
    health = ComponentHealth("the consumer")
    monkeypatch.setattr("reliamq.app.worker.ComponentHealth", lambda *arguments: health)
    handled = []
    app, orders = create_app(MemoryBroker(), handled)

    async with working(app), app.backend.status() as status:

        async def has_left():
            return not any(group.members for group in await status.read(app.specs()))

        await anyio.sleep(10)
        assert not await has_left()
        health.waits.add(Reason.GROUP_PAUSED)
        await eventually(has_left, 10)

        await orders.publish(Order(number=1))
        health.waits.remove(Reason.GROUP_PAUSED)
        await eventually(lambda: handled, 10)
