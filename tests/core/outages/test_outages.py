"""A handler pauses while the system that it calls is down."""

from __future__ import annotations

import asyncio
import threading
from datetime import timedelta
from typing import Any

import anyio
import httpx
import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, Delivery, Outage, Reliamq, Topic
from reliamq.asgi import Monitor
from reliamq.settings import Settings
from reliamq.testing import run
from tests.core.outages.conftest import POISON, Carrier, Parcel, each_once_in_order, parcels, send, shipping
from tests.support.broker_app import Broker, running_worker
from tests.support.brokers import broker as broker  # a fixture
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
DOWN = Outage(on=ConnectionError)


async def ride_out_ten_minutes(
    carrier: Carrier, settings: Settings | None = None, url: str | None = None, **options: Any
) -> None:
    shop = shipping(carrier, settings, **options)
    async with run(shop.app, broker=url) as stage:
        await carrier.start()
        await send(stage, [0])
        await stage.settled()
        await carrier.stop()

        await send(stage, range(1, 101))
        await stage.advance(minutes=10)
        assert 3 <= len(shop.calls[1:]) < 10
        assert carrier.taken == [0]

        await carrier.start()
        await stage.advance(minutes=6)
        assert each_once_in_order(carrier.taken, 101)
        assert (stage.dead_letters, stage.retried, shop.attempts) == ([], [], {1})


@pytest.mark.parametrize("effects", ["repeatable", pytest.param("lease", marks=pytest.mark.soak), "transaction"])
async def test_ten_minutes_of_outage_cost_no_attempt_and_under_ten_calls(carrier: Carrier, effects: str) -> None:
    """C15"""
    await ride_out_ten_minutes(carrier, effects=effects)


@pytest.mark.soak
async def test_ten_minutes_of_outage_cost_no_attempt_on_each_broker(carrier: Carrier, broker: Broker) -> None:
    settings = Settings(backends={broker.name: {**broker.options, "partitions": 4}})
    await ride_out_ten_minutes(carrier, settings, broker.url)


async def test_an_outage_is_two_lines_in_the_log(carrier: Carrier, caplog: pytest.LogCaptureFixture) -> None:
    await ride_out_ten_minutes(carrier)
    opened, closed = [one.getMessage() for one in caplog.records if one.name == "reliamq.consuming"]
    assert "group 'shipping'" in opened
    assert "circuit breaker opened after 3 consecutive failures" in opened
    assert "ConnectError" in opened
    assert "circuit breaker closed after 61" in closed


@pytest.mark.parametrize("count", [1, 5])
async def test_the_messages_of_a_single_key_outlast_an_outage(carrier: Carrier, count: int) -> None:
    shop = shipping(carrier)
    async with run(shop.app, deliver_twice=True) as stage:
        await send(stage, range(count), accounts=1)
        await stage.advance(minutes=10)
        assert len(shop.calls) < 10
        await carrier.start()
        await stage.advance()
        assert (carrier.taken, shop.attempts) == (sorted([*range(count)] * 2), {1})


async def test_poison_messages_become_dead_letters_while_the_service_is_up(carrier: Carrier) -> None:
    shop = shipping(carrier)
    await carrier.start()
    async with run(shop.app) as stage:
        await send(stage, [-1, -2, -3, -4, *range(50)])
        await stage.advance(minutes=5)
        assert each_once_in_order(carrier.taken, 50)
        await stage.advance(minutes=65)
        assert [one.attempts for one in stage.dead_letters] == [8] * 4


async def test_poison_messages_are_not_the_only_ones_that_try(carrier: Carrier) -> None:
    shop = shipping(carrier)
    async with run(shop.app) as stage:
        await send(stage, [-1, -2, 0])
        await stage.advance(minutes=10)
        await carrier.start()
        await stage.advance(minutes=20)
        assert carrier.taken == [0]
        await stage.advance(minutes=45)
        assert len(stage.dead_letters) == 2


async def test_a_poison_message_that_has_paused_its_handler_holds_up_no_other(carrier: Carrier) -> None:
    shop = shipping(carrier)
    await carrier.start()
    async with run(shop.app) as stage:
        await send(stage, [POISON])
        await stage.advance(minutes=10)
        await send(stage, range(20))
        await stage.settled()
        assert each_once_in_order(carrier.taken, 20)
        await stage.advance(minutes=60)
        assert len(stage.dead_letters) == 1


async def test_known_poison_messages_do_not_delay_new_messages(
    carrier: Carrier, caplog: pytest.LogCaptureFixture
) -> None:
    shop = shipping(carrier)
    await carrier.start()
    async with run(shop.app) as stage:
        await send(stage, [-1, -2, -3, -4, 0])
        await stage.advance(minutes=5)
        await send(stage, [-5])
        await stage.advance(minutes=20)

        await send(stage, range(1, 20))
        await stage.settled()

        assert each_once_in_order(carrier.taken, 20)
        assert caplog.text.count("keeps failing while others succeed") == 4


@pytest.mark.parametrize(
    "after", [3, pytest.param(1000, marks=pytest.mark.soak)], ids=["breaker opens", "breaker stays closed"]
)
async def test_more_poison_messages_than_the_breaker_remembers_all_become_dead_letters(
    monkeypatch: pytest.MonkeyPatch, after: int
) -> None:
    monkeypatch.setattr("reliamq.consuming.circuit_breaker.MAX_TRACKED_MESSAGES", 2)
    app = Reliamq()
    outage = Outage(on=ConnectionError, after=after, longest_pause=timedelta(seconds=10), patience=timedelta(minutes=1))

    @app.handler(parcels(), group="shipping", effects="repeatable", outage=outage, retry=Backoff(attempts=1))
    async def ship(parcel: Parcel) -> None:
        if parcel.number < 0:
            raise ConnectionError

    async with run(app) as stage:
        await send(stage, range(-5, 0))
        for number in range(60):
            await send(stage, [number])
            await stage.advance(seconds=15)
        assert len(stage.dead_letters) == 5


async def test_a_poison_message_without_neighbours_is_given_up_after_the_patience(carrier: Carrier) -> None:
    shop = shipping(carrier)
    await carrier.start()
    async with run(shop.app) as stage:
        await send(stage, [POISON])
        await stage.advance(minutes=59)
        assert stage.retried == []
        await stage.advance()
        assert len(stage.dead_letters) == 1


@pytest.mark.parametrize(
    "options",
    [{"outage": Outage(on=KeyError), "retry": Backoff(attempts=1)}, {"retry": Backoff(never=(httpx.ConnectError,))}],
)
async def test_other_errors_and_hopeless_ones_count_as_ever(carrier: Carrier, options: dict[str, Any]) -> None:
    async with run(shipping(carrier, **options).app) as stage:
        await send(stage, range(5))
        await stage.settled()
        assert len(stage.dead_letters) == 5


class Flaky:
    """A system that refuses calls while it is down."""

    def __init__(self) -> None:
        self.is_down, self.calls, self.done = True, 0, list[int]()
        self._lock = threading.Lock()

    def call(self, *numbers: int) -> None:
        with self._lock:
            self.calls += 1
            if self.is_down:
                raise ConnectionError("refused")
            self.done += numbers


async def ride_out(app: Reliamq, system: Flaky) -> None:
    async with run(app) as stage:
        await send(stage, range(50))
        await stage.advance(minutes=10)
        assert system.calls < 10
        system.is_down = False
        await stage.advance()
        assert each_once_in_order(system.done, 50)
        assert stage.retried == []


@pytest.mark.parametrize("effects", ["repeatable", "transaction"])
async def test_a_handler_that_returns_early_makes_no_dead_letters_during_an_outage(effects: Any) -> None:
    app = Reliamq()
    system = Flaky()

    @app.handler(parcels(), group="shipping", effects=effects, outage=DOWN)
    def ship(parcel: Parcel) -> None:
        if parcel.number < 0:
            return
        system.call(parcel.number)

    async with run(app) as stage:
        await send(stage, range(6), accounts=3)
        for number in range(1, 11):
            await send(stage, [-number])
            await stage.advance(minutes=3)
        assert stage.dead_letters == []
        assert system.calls < 60

        system.is_down = False
        await stage.advance(minutes=6)
        assert each_once_in_order(system.done, 6, accounts=3)
        assert stage.retried == []


async def test_a_plain_function_pauses_too() -> None:
    app, system = Reliamq(), Flaky()

    @app.handler(parcels(), group="shipping", effects="lease", outage=DOWN)
    def ship(parcel: Parcel) -> None:
        system.call(parcel.number)

    await ride_out(app, system)


async def test_a_handler_of_batches_pauses_too() -> None:
    app, system = Reliamq(), Flaky()

    @app.handler(parcels(), group="shipping", effects="transaction", outage=DOWN)
    async def ship(batch: list[Parcel], session: AsyncSession) -> None:
        system.call(*(parcel.number for parcel in batch))

    await ride_out(app, system)


async def test_the_timeout_of_a_handler_can_mean_an_outage() -> None:
    app, system = Reliamq(), Flaky()

    @app.handler(
        parcels(),
        group="shipping",
        effects="repeatable",
        timeout=timedelta(seconds=0.05),
        outage=Outage(on=TimeoutError),
    )
    async def ship(parcel: Parcel) -> None:
        try:
            system.call(parcel.number)
        except ConnectionError:
            await anyio.sleep_forever()

    await ride_out(app, system)


async def test_an_outage_is_recognised_in_the_errors_of_a_task_group() -> None:
    app, system = Reliamq(), Flaky()

    @app.handler(parcels(), group="shipping", effects="repeatable", outage=DOWN)
    async def ship(parcel: Parcel) -> None:
        async with asyncio.TaskGroup():
            system.call(parcel.number)

    await ride_out(app, system)


async def test_a_first_call_that_takes_long_holds_the_others_only_briefly() -> None:
    app, last = Reliamq(), anyio.Event()

    @app.handler(parcels(), group="shipping", effects="repeatable", outage=DOWN)
    async def ship(parcel: Parcel) -> None:
        if parcel.number == 0:
            await last.wait()
        if parcel.number == 199:
            last.set()

    async with run(app) as stage:
        await send(stage, range(200), accounts=200)
        await stage.settled()
        assert (last.is_set(), stage.retried) == (True, [])


async def test_a_paused_worker_is_ready_shows_its_pause_and_stops_without_counting_an_attempt() -> None:
    app, system, attempts = Reliamq(Settings(broker="memory://paused")), Flaky(), set[int]()
    jobs = Topic("jobs", Parcel)
    brief = Outage(on=ConnectionError, pause=timedelta(seconds=0.3), longest_pause=timedelta(seconds=1))

    @app.handler(jobs, group="pausing", effects="repeatable", outage=brief, retry=Backoff(attempts=1))
    async def ship(parcel: Parcel, delivery: Delivery) -> None:
        attempts.add(delivery.attempt)
        system.call(parcel.number)

    monitor = httpx.AsyncClient(transport=httpx.ASGITransport(Monitor(app)), base_url="http://monitor")
    async with app, monitor:
        async with running_worker(app):
            for number in range(20):
                await jobs.publish(Parcel(account="", number=number))
            while (
                'reliamq_paused_seconds_total{messaging_consumer_group_name="pausing"'
                not in (await monitor.get("/metrics")).text
            ):
                await anyio.sleep(0.05)
            await eventually(lambda: app.health().ready)
        system.is_down = False
        async with running_worker(app):
            await eventually(lambda: len(system.done) == 20)
    assert attempts == {1}
