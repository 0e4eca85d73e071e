"""A circuit breaker pauses a handler while the system that it calls is down."""

from __future__ import annotations

import asyncio
import threading
from datetime import timedelta
from typing import Any

import anyio
import httpx
import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, CircuitBreaker, Delivery, Reliamq, Topic
from reliamq.asgi import Monitor
from reliamq.settings import Settings
from reliamq.testing import run
from tests.core.outages.conftest import POISON, Carrier, Parcel, each_once_in_order, parcels, send, shipping
from tests.support.broker_app import Broker, running_worker
from tests.support.brokers import broker as broker  # a fixture
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
BREAKER = CircuitBreaker(on=ConnectionError)


async def check_ten_minute_outage(
    carrier: Carrier, settings: Settings | None = None, url: str | None = None, **options: Any
) -> None:
    shop = shipping(carrier, settings, **options)
    async with run(shop.app, broker=url) as stage:
        carrier.is_up = True
        await send(stage, [0])
        await stage.settled()
        carrier.is_up = False

        await send(stage, range(1, 101))
        await stage.advance(minutes=10)
        assert 3 <= len(shop.calls[1:]) < 10
        assert carrier.accepted == [0]

        carrier.is_up = True
        await stage.advance(minutes=6)
        assert each_once_in_order(carrier.accepted, 101)
        assert (stage.dead_letters, stage.retried, shop.attempts) == ([], [], {1})


@pytest.mark.full
@pytest.mark.parametrize("effects", ["repeatable", pytest.param("lease", marks=pytest.mark.soak), "transaction"])
@pytest.mark.usefixtures("virtual_time")
async def test_ten_minutes_of_outage_cost_no_attempt_and_under_ten_calls(
    carrier: Carrier, effects: str, caplog: pytest.LogCaptureFixture
) -> None:
    """C15"""
    await check_ten_minute_outage(carrier, effects=effects)

    opened, closed = [record.getMessage() for record in caplog.records if record.name == "reliamq.consuming"]
    assert "group 'shipping'" in opened
    assert "circuit breaker opened after 3 consecutive failures" in opened
    assert "ConnectError" in opened
    assert "circuit breaker closed after 61" in closed


@pytest.mark.soak
async def test_ten_minutes_of_outage_cost_no_attempt_on_each_broker(carrier: Carrier, broker: Broker) -> None:
    settings = Settings(durability=broker.durability, backends={broker.name: {**broker.options, "partitions": 4}})
    await check_ten_minute_outage(carrier, settings, broker.url)


@pytest.mark.parametrize("count", [*full(1), 5])
@pytest.mark.usefixtures("virtual_time")
async def test_the_messages_of_a_single_key_outlast_an_outage(carrier: Carrier, count: int) -> None:
    shop = shipping(carrier)
    async with run(shop.app, deliver_twice=True) as stage:
        await send(stage, range(count), accounts=1)
        await stage.advance(minutes=10)
        assert len(shop.calls) < 10
        carrier.is_up = True
        await stage.advance()
        assert (carrier.accepted, shop.attempts) == (sorted([*range(count)] * 2), {1})


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_poison_messages_become_dead_letters_while_the_service_is_up(carrier: Carrier) -> None:
    shop = shipping(carrier)
    carrier.is_up = True
    async with run(shop.app) as stage:
        await send(stage, [-1, -2, -3, -4, *range(50)])
        await stage.advance(minutes=5)
        assert each_once_in_order(carrier.accepted, 50)
        await stage.advance(minutes=65)
        assert [record.attempts for record in stage.dead_letters] == [8] * 4


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_poison_messages_do_not_take_every_trial_call(carrier: Carrier) -> None:
    shop = shipping(carrier)
    async with run(shop.app) as stage:
        await send(stage, [-1, -2, 0])
        await stage.advance(minutes=10)
        carrier.is_up = True
        await stage.advance(minutes=20)
        assert carrier.accepted == [0]
        await stage.advance(minutes=45)
        assert len(stage.dead_letters) == 2


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_a_poison_message_that_has_opened_the_breaker_blocks_no_other_message(carrier: Carrier) -> None:
    shop = shipping(carrier)
    carrier.is_up = True
    async with run(shop.app) as stage:
        await send(stage, [POISON])
        await stage.advance(minutes=10)
        await send(stage, range(20))
        await stage.settled()
        assert each_once_in_order(carrier.accepted, 20)
        await stage.advance(minutes=60)
        assert len(stage.dead_letters) == 1


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_known_poison_messages_do_not_delay_new_messages(
    carrier: Carrier, caplog: pytest.LogCaptureFixture
) -> None:
    shop = shipping(carrier)
    carrier.is_up = True
    async with run(shop.app) as stage:
        await send(stage, [-1, -2, -3, -4, 0])
        await stage.advance(minutes=5)
        await send(stage, [-5])
        await stage.advance(minutes=20)

        await send(stage, range(1, 20))
        await stage.settled()

        assert each_once_in_order(carrier.accepted, 20)
        assert caplog.text.count("keeps failing while others succeed") == 4


@pytest.mark.full
@pytest.mark.parametrize(
    "after", [3, pytest.param(1000, marks=pytest.mark.soak)], ids=["breaker opens", "breaker stays closed"]
)
@pytest.mark.usefixtures("virtual_time")
async def test_more_poison_messages_than_the_breaker_remembers_all_become_dead_letters(
    monkeypatch: pytest.MonkeyPatch, after: int
) -> None:
    monkeypatch.setattr("reliamq.consuming.circuit_breaker.MAX_TRACKED_MESSAGES", 2)
    app = Reliamq()
    outage = CircuitBreaker(
        on=ConnectionError, after=after, longest_pause=timedelta(seconds=10), patience=timedelta(minutes=1)
    )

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


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_a_lone_poison_message_is_dead_lettered_after_an_hour(carrier: Carrier) -> None:
    shop = shipping(carrier)
    carrier.is_up = True
    async with run(shop.app) as stage:
        await send(stage, [POISON])
        await stage.advance(minutes=59)
        assert stage.retried == []
        await stage.advance()
        assert len(stage.dead_letters) == 1


@pytest.mark.full
@pytest.mark.parametrize(
    "options",
    [
        {"outage": CircuitBreaker(on=KeyError), "retry": Backoff(attempts=1)},
        {"retry": Backoff(never=(httpx.ConnectError,))},
    ],
)
@pytest.mark.usefixtures("virtual_time")
async def test_other_errors_and_permanent_errors_still_count_as_attempts(
    carrier: Carrier, options: dict[str, Any]
) -> None:
    async with run(shipping(carrier, **options).app) as stage:
        await send(stage, range(5))
        await stage.settled()
        assert len(stage.dead_letters) == 5


class Flaky:
    """A system that refuses calls while it is down."""

    def __init__(self) -> None:
        self.is_down = True
        self.calls = 0
        self.done = list[int]()
        self._lock = threading.Lock()

    def call(self, *numbers: int) -> None:
        with self._lock:
            self.calls += 1
            if self.is_down:
                raise ConnectionError("refused")
            self.done += numbers


async def check_recovery(app: Reliamq, system: Flaky) -> None:
    async with run(app) as stage:
        await send(stage, range(50))
        await stage.advance(minutes=10)
        assert system.calls < 10
        system.is_down = False
        await stage.advance()
        assert each_once_in_order(system.done, 50)
        assert stage.retried == []


@pytest.mark.full
@pytest.mark.parametrize("effects", ["repeatable", "transaction"])
@pytest.mark.usefixtures("virtual_time")
async def test_a_handler_that_returns_early_causes_no_dead_letters_during_an_outage(effects: Any) -> None:
    app = Reliamq()
    system = Flaky()

    @app.handler(parcels(), group="shipping", effects=effects, outage=BREAKER)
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


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_a_synchronous_handler_is_paused_too() -> None:
    app = Reliamq()
    system = Flaky()

    @app.handler(parcels(), group="shipping", effects="lease", outage=BREAKER)
    def ship(parcel: Parcel) -> None:
        system.call(parcel.number)

    await check_recovery(app, system)


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_a_batch_handler_is_paused_too() -> None:
    app = Reliamq()
    system = Flaky()

    @app.handler(parcels(), group="shipping", effects="transaction", outage=BREAKER)
    async def ship(batch: list[Parcel], session: AsyncSession) -> None:
        system.call(*(parcel.number for parcel in batch))

    await check_recovery(app, system)


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_the_timeout_of_a_handler_can_mean_an_outage() -> None:
    app = Reliamq()
    system = Flaky()

    @app.handler(
        parcels(),
        group="shipping",
        effects="repeatable",
        timeout=timedelta(seconds=0.05),
        outage=CircuitBreaker(on=TimeoutError),
    )
    async def ship(parcel: Parcel) -> None:
        try:
            system.call(parcel.number)
        except ConnectionError:
            await anyio.sleep_forever()

    await check_recovery(app, system)


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_an_outage_is_recognized_in_an_exception_group() -> None:
    app = Reliamq()
    system = Flaky()

    @app.handler(parcels(), group="shipping", effects="repeatable", outage=BREAKER)
    async def ship(parcel: Parcel) -> None:
        async with asyncio.TaskGroup():
            system.call(parcel.number)

    await check_recovery(app, system)


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_a_slow_first_call_delays_the_other_calls_only_briefly() -> None:
    app = Reliamq()
    last = anyio.Event()

    @app.handler(parcels(), group="shipping", effects="repeatable", outage=BREAKER)
    async def ship(parcel: Parcel) -> None:
        if parcel.number == 0:
            await last.wait()
        if parcel.number == 199:
            last.set()

    async with run(app) as stage:
        await send(stage, range(200), accounts=200)
        await stage.settled()
        assert (last.is_set(), stage.retried) == (True, [])


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_a_paused_worker_is_ready_shows_its_pause_and_stops_without_counting_an_attempt() -> None:
    app = Reliamq(Settings(broker="memory://paused"))
    system = Flaky()
    attempts = set[int]()
    jobs = Topic("jobs", Parcel)

    @app.handler(jobs, group="pausing", effects="repeatable", outage=BREAKER, retry=Backoff(attempts=1))
    async def ship(parcel: Parcel, delivery: Delivery) -> None:
        attempts.add(delivery.attempt)
        system.call(parcel.number)

    monitor = httpx.AsyncClient(transport=httpx.ASGITransport(Monitor(app)), base_url="http://monitor")

    async def reports_the_pause() -> bool:
        metrics = (await monitor.get("/metrics")).text
        return 'reliamq_paused_seconds_total{messaging_consumer_group_name="pausing"' in metrics

    async with app, monitor:
        async with running_worker(app):
            for number in range(20):
                await jobs.publish(Parcel(account="", number=number))
            await eventually(reports_the_pause)
            await eventually(lambda: app.health().ready)
        system.is_down = False
        async with running_worker(app):
            await eventually(lambda: len(system.done) == 20)
    assert attempts == {1}
