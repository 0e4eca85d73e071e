"""The test harness behaves the same in memory and on each real broker."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import anyio
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from reliamq import (
    Batch,
    CloudEvents,
    ConfigurationError,
    DeadLetter,
    Delivery,
    Reliamq,
    ReliamqError,
    Settings,
    Topic,
    Unroutable,
    outbox,
)
from reliamq.database import open_sync_engine
from reliamq.spi import NotSupported
from reliamq.testing import Stage, run
from tests import ROOT
from tests.core.topics.test_codecs import Scramble
from tests.integrations.testing.shop import Booked, Mailer, Order, Shop, metadata
from tests.support.brokers import ON, broker_params
from tests.support.tiers import full
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

pytestmark = pytest.mark.anyio
BROKERS = ["memory", *broker_params("redis")]


@pytest.fixture(params=BROKERS)
def url(request: pytest.FixtureRequest) -> str | None:
    if request.param == "memory":
        return None
    broker = ON[request.param](request.getfixturevalue(request.param))
    return broker.with_long_timeouts().url_with(partitions=2)


@pytest.fixture
def shop() -> Shop:
    return Shop()


@pytest.fixture
def mailer() -> Mailer:
    return Mailer()


@pytest.fixture
async def stage(shop: Shop, mailer: Mailer) -> AsyncIterator[Stage]:
    async with run(shop.app, metadata=metadata) as stage:
        stage.replace(Mailer, mailer)
        yield stage


async def test_the_outbox_retries_delays_and_dead_letters_follow_the_virtual_clock(url: str | None) -> None:
    shop = Shop()
    mailer = Mailer({1: 1, 4: 9})
    async with run(shop.app, metadata=metadata, broker=url) as stage:
        stage.replace(Mailer, mailer)
        async with shop.app.transaction() as session:
            outbox.add_all(session, shop.orders, [Order(number=1), Order(number=2), Order(number=3, account="bo")])
        await stage.publish(shop.orders, Order(number=4, account="cy"))
        await shop.orders.publish(Order(number=5, account="bo"), delay=timedelta(hours=1))
        assert len(stage.outbox) == 3

        await stage.settled()
        assert (mailer.sent, await shop.booked(), stage.outbox) == ([3], [1, 2, 3, 4], [])
        assert sorted(booking.number for booking in stage.published(shop.bookings)) == [1, 2, 3, 4]
        assert [retry.delay for retry in stage.retried] == [timedelta(minutes=1)] * 2

        await stage.advance(seconds=0)
        await stage.advance(seconds=59)
        assert mailer.sent == [3]
        await stage.advance(seconds=1)
        assert (mailer.sent, stage.dead_letters) == ([3, 1, 2], [])

        await stage.advance(minutes=58)
        assert [(record.group, record.attempts, record.reason) for record in stage.dead_letters] == [
            ("mail", 3, "ConnectionError: no mail for 4")
        ]
        assert mailer.sent == [3, 1, 2]
        await stage.advance()
        assert (mailer.sent, await shop.booked(), len(stage.retried)) == ([3, 1, 2, 5], [1, 2, 3, 4, 5], 3)


@pytest.mark.full
async def test_a_non_blocking_retry_does_not_delay_later_messages_of_its_key() -> None:
    shop = Shop(blocking_retries=False)
    mailer = Mailer({1: 2})
    async with run(shop.app, metadata=metadata) as stage:
        stage.replace(Mailer, mailer)
        started = stage.now
        for number in (1, 2):
            await stage.publish(shop.orders, Order(number=number))
        await stage.settled()
        await stage.publish(shop.orders, Order(number=3))
        await stage.settled()
        assert mailer.sent == [2, 3]
        await stage.advance()
        assert mailer.sent == [2, 3, 1]
        assert round((stage.now - started).total_seconds()) == 180


@pytest.mark.full
async def test_delayed_messages_and_schedules_follow_the_virtual_clock(
    url: str | None,
) -> None:
    app = Reliamq(Settings())
    seen = []
    orders = app.topic("orders", Order)

    @app.handler(orders, group="books", effects="repeatable")
    async def book(order: Order) -> None:
        seen.append((order.number, f"{stage.now:%H:%M}"))

    @app.every("0 3 * * *", zone="Europe/Berlin")
    async def nightly() -> None:
        seen.append(("night", f"{stage.now:%H:%M}"))

    async with run(app, broker=url, start=datetime(2030, 1, 1, tzinfo=UTC)) as stage:
        async with app.transaction() as session:
            outbox.add(session, orders, Order(number=1), delay=timedelta(milliseconds=1))
            outbox.add(session, orders, Order(number=2), delay=timedelta(hours=3))
            outbox.add(session, orders, Order(number=3), delay=timedelta(hours=4), id="cancelled")
        await stage.settled()
        assert (seen, len(stage.outbox)) == ([], 3)
        await stage.advance(hours=1)
        async with app.transaction() as session:
            assert await outbox.cancel(session, orders, "cancelled")
            outbox.add(session, orders, Order(number=4), at=datetime.now(UTC) + timedelta(hours=5, seconds=30))
        await stage.advance()

    assert seen == [(1, "00:00"), ("night", "02:00"), (2, "03:00"), (4, "06:00")]


@pytest.mark.full
async def test_delivering_twice_repeats_only_handlers_without_an_inbox(
    stage: Stage, shop: Shop, mailer: Mailer
) -> None:
    stage.deliver_twice = True
    await stage.publish(shop.orders, Order(number=1))
    await stage.settled()

    assert (mailer.sent, await shop.booked(), stage.published(shop.bookings)) == ([1, 1], [1], [Booked(number=1)])


async def test_a_batch_does_not_wait_for_more_messages_than_the_test_has() -> None:
    app = Reliamq(Settings())
    seen = []
    orders = app.topic("orders", Order)

    @app.handler(orders, group="books", effects="repeatable", batch=Batch(within=timedelta(minutes=1)))
    def book(batch: list[Order]) -> None:
        seen.extend(order.number for order in batch)

    async with run(app) as stage:
        for number in (1, 2):
            await stage.publish(orders, Order(number=number))
        await stage.settled()

    assert sorted(seen) == [1, 2]


@pytest.mark.full
async def test_a_batched_single_message_handler_commits_separately_without_a_middleware_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    app = Reliamq(Settings())
    sessions = []
    orders = app.topic("orders", Order)

    @app.handler(orders, group="books", effects="transaction", batch=Batch())
    def book(order: Order, session: Session) -> None:
        sessions.append(session)

    async with run(app) as stage:
        for number in (1, 2):
            await stage.publish(orders, Order(number=number))
        await stage.settled()

    assert len(set(sessions)) == 2
    assert "middleware" not in caplog.text


@pytest.mark.full
async def test_a_value_can_be_replaced_again_while_handlers_run_and_by_any_object(
    stage: Stage, shop: Shop, mailer: Mailer
) -> None:
    seen: list[int] = []
    await stage.publish(shop.orders, Order(number=1))
    await stage.settled()
    stage.replace(Mailer, type("Duck", (), {"send": staticmethod(seen.append)}))
    await stage.publish(shop.orders, Order(number=2))
    await stage.settled()

    assert (mailer.sent, seen) == ([1], [2])


@pytest.mark.full
async def test_a_dead_letter_can_be_replayed(stage: Stage, shop: Shop, mailer: Mailer) -> None:
    mailer.failures[1] = 3
    await stage.publish(shop.orders, Order(number=1))
    await stage.advance()
    async with shop.app.dead_letters() as queue:
        assert await queue.replay(await queue.list(group="mail")) == 1
    await stage.settled()

    assert (mailer.sent, stage.dead_letters, stage.published(shop.orders)) == ([1], [], [Order(number=1)])


@pytest.mark.full
async def test_a_message_that_is_published_twice_with_one_id_is_waited_for_once(
    stage: Stage, shop: Shop, mailer: Mailer
) -> None:
    for _ in range(2):
        await stage.publish(shop.orders, Order(number=1), id="same")
    await stage.settled()

    assert mailer.sent == [1]


@pytest.mark.full
async def test_a_rolled_back_message_is_neither_in_the_outbox_nor_published(stage: Stage, shop: Shop) -> None:
    with pytest.raises(ZeroDivisionError):
        async with shop.app.transaction() as session:
            outbox.add(session, shop.orders, Order(number=1))
            await session.flush()
            raise ZeroDivisionError
    await stage.settled()

    assert stage.outbox == stage.published(shop.orders) == []


@pytest.mark.full
async def test_an_outbox_message_of_an_unknown_topic_raises_a_helpful_error(stage: Stage, shop: Shop) -> None:
    async with shop.app.transaction() as session:
        outbox.add(session, Topic("elsewhere", Order), Order(number=1))

    for _ in range(2):
        with pytest.raises(ReliamqError, match=r"knows topic 'elsewhere' only if .* app\.include"):
            await stage.settled()


@pytest.mark.full
async def test_the_production_relay_applies_its_settings_and_keeps_sent_rows() -> None:
    shop = Shop(relay={"batch": 1}, outbox={"keep": timedelta(days=1)})
    async with run(shop.app, metadata=metadata) as stage:
        async with shop.app.transaction() as session:
            outbox.add_all(session, shop.bookings, [Booked(number=1), Booked(number=2)])
        stage.replace(Mailer, Mailer())
        await stage.settled()

        async with shop.app.outbox_store() as store:
            assert (await store.status()).kept == 2
        assert sorted(booking.number for booking in stage.published(shop.bookings)) == [1, 2]


async def test_a_database_error_of_the_relay_is_raised_instead_of_retried(stage: Stage, shop: Shop) -> None:
    await stage.settled()
    async with shop.app.transaction() as session:
        await session.execute(sa.text("DROP TABLE reliamq_outbox"))

    with pytest.raises(sa.exc.OperationalError, match="reliamq_outbox"):
        await stage.settled()


@pytest.mark.full
async def test_a_topic_with_a_transform_is_handled_and_published_decodes_it(shop: Shop) -> None:
    shop.orders.codec.add_transform(Scramble())
    async with run(shop.app, metadata=metadata) as stage:
        stage.replace(Mailer, Mailer())
        await stage.publish(shop.orders, Order(number=1))
        await stage.settled()

        assert await shop.booked() == [1]
        assert stage.published(shop.orders) == [Order(number=1)]


async def test_a_hung_handler_is_reported_after_the_timeout() -> None:
    app = Reliamq(Settings())
    orders = app.topic("orders", Order)

    @app.handler(orders, group="slow", effects="repeatable")
    async def hang(order: Order) -> None:
        await anyio.sleep_forever()

    async with run(app) as stage:
        stage.patience = timedelta(milliseconds=200)
        await stage.publish(orders, Order(number=1), id="stuck")
        with pytest.raises(TimeoutError, match="stuck of topic 'orders' in group 'slow'"):
            await stage.settled()


@pytest.mark.full
async def test_settling_inside_a_transaction_reports_the_open_transaction(stage: Stage, shop: Shop) -> None:
    stage.patience = timedelta(milliseconds=200)
    async with shop.app.transaction() as session:
        outbox.add(session, shop.orders, Order(number=1))
        await session.flush()
        with pytest.raises(TimeoutError, match="is a transaction still open"):
            await stage.settled()


async def test_the_error_that_ends_the_worker_is_raised_by_settled(shop: Shop) -> None:
    async with run(shop.app, metadata=metadata) as stage:
        await stage.publish(shop.orders, Order(number=1))
        with pytest.raises(AssertionError, match="must not create the real mailer"):
            await stage.settled()


@pytest.mark.full
async def test_the_real_broker_and_database_are_untouched_and_the_settings_are_restored(
    tmp_path: Path,
) -> None:
    shop = Shop(broker=f"embedded:///{tmp_path}/b.db", database=f"sqlite:///{tmp_path}/d.db", source="shop")
    original = shop.app.settings
    for _ in range(2):
        async with run(shop.app, metadata=metadata) as stage:
            stage.replace(Mailer, Mailer())
            await stage.publish(shop.orders, Order(number=1), id="same")
            await stage.settled()
            assert (await shop.booked(), shop.orders.source) == ([1], "shop")

    assert list(tmp_path.iterdir()) == []
    assert (shop.app.settings, shop.app.backend.url) == (original, original.broker)


@pytest.mark.parametrize(
    "server", [*full("postgresql_url"), pytest.param("mysql_url", marks=pytest.mark.xdist_group("mysql"))]
)
def test_a_database_server_gets_a_database_for_the_test_which_is_dropped(
    server: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RELIAMQ_TEST_DATABASE", server_url := request.getfixturevalue(server))
    shop = Shop()

    async def run_scenario() -> str:
        async with run(shop.app, metadata=metadata) as stage:
            stage.replace(Mailer, Mailer())
            await stage.publish(shop.orders, Order(number=1))
            await stage.settled()
            assert (await shop.booked(), stage.published(shop.bookings)) == ([1], [Booked(number=1)])
            return str(shop.app.settings.database)

    used = anyio.run(run_scenario)
    with open_sync_engine(server_url) as engine:
        assert sa.inspect(engine).get_table_names() == []
    with open_sync_engine(used) as engine, pytest.raises((sa.exc.OperationalError, ConfigurationError)):
        engine.connect()


async def test_an_external_topic_works_but_refuses_a_delay() -> None:
    app = Reliamq(Settings())
    external = app.topic("external", Order, external=CloudEvents())
    async with run(app, start=datetime(2030, 1, 1, tzinfo=UTC)) as stage:
        await stage.publish(external, Order(number=1))
        with pytest.raises(NotSupported, match="would ignore the delay"):
            await external.publish(Order(number=2), delay=timedelta(seconds=1))
        assert (stage.published(external), stage.now.year) == ([Order(number=1)], 2030)


async def test_invalid_arguments_are_reported(stage: Stage, shop: Shop) -> None:
    with pytest.raises(ConfigurationError, match=r"replace: kind .*\['Mailer'\]"):
        stage.replace(int, 3)
    with pytest.raises(ConfigurationError, match="one of the application's topics"):
        stage.published(Topic("orders", Order))
    with pytest.raises(ConfigurationError, match="advance: by"):
        await stage.advance(60)
    with pytest.raises(ConfigurationError, match="advance: the length"):
        await stage.advance(minutes=-1)
    with pytest.raises(ConfigurationError, match="delay must be 7 days at most"):
        await shop.orders.publish(Order(number=1), delay=timedelta(days=8))
    with pytest.raises(ConfigurationError, match="run: start"):
        run(shop.app, start=datetime(2030, 1, 1))
    with pytest.raises(ConfigurationError, match="open already"):
        await run(shop.app).__aenter__()


def test_a_delivery_has_a_default_for_every_field() -> None:
    assert (Delivery().attempt, Delivery(failures=2).attempt) == (1, 3)
    assert Delivery().message.id != Delivery().message.id


async def test_settings_are_read_at_the_start_and_not_at_the_import(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RELIAMQ_NO_SUCH_SETTING", "1")
    app = Reliamq()
    orders = app.topic("orders", Order, groups=["books"])
    assert "orders" in repr(app)
    with pytest.raises(ConfigurationError, match="RELIAMQ_NO_SUCH_SETTING"):
        await app.__aenter__()

    monkeypatch.delenv("RELIAMQ_NO_SUCH_SETTING")
    monkeypatch.setenv("RELIAMQ_BROKER", "memory://late")
    monkeypatch.setenv("RELIAMQ_SOURCE", "late")
    async with app:
        assert (app.backend.url, orders.message(Order(number=1)).source) == ("memory://late", "late")


async def test_replacing_a_provided_value_needs_the_replace_flag(shop: Shop, mailer: Mailer) -> None:
    with pytest.raises(ConfigurationError, match="provided twice; pass replace=True"):
        shop.app.provide(Mailer, mailer)
    shop.app.provide(Mailer, mailer, replace=True)
    async with run(shop.app, metadata=metadata) as stage:
        await stage.publish(shop.orders, Order(number=1))
        await stage.settled()

    assert mailer.sent == [1]


WITH_FIXTURE = """
from reliamq.testing import fixture
from tests.integrations.testing.shop import Mailer, Order, Shop, metadata

shop = Shop()
stage = fixture(shop.app, metadata=metadata)

async def test_first(stage):
    stage.replace(Mailer, Mailer())
    await stage.publish(shop.orders, Order(number=1))
    await stage.settled()
    assert await shop.booked() == [1]

test_second = test_first
"""


@pytest.mark.full
def test_the_fixture_works_under_pytest_asyncio(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(WITH_FIXTURE)
    options = ["-p", "no:anyio", "-p", "no:cacheprovider", "-o", "asyncio_mode=auto", "-W", "error", "-c", "/dev/null"]
    options += ["-o", "asyncio_default_fixture_loop_scope=function"]
    command = [sys.executable, "-m", "pytest", *options, str(tmp_path / "test_it.py")]

    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS)

    assert "2 passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.full
async def test_types_that_share_an_id_are_separate_dead_letters_and_replays() -> None:
    app = Reliamq()
    events = app.topic("events", Order, Booked)
    booked = []

    @app.handler(events, group="billing", effects="repeatable")
    async def bill(order: Order) -> None:
        raise DeadLetter("declined")

    @app.handler(events, group="billing", effects="repeatable")
    async def confirm(booking: Booked) -> None:
        raise DeadLetter("declined")

    @app.handler(events, group="archive", effects="repeatable")
    async def archive(booking: Booked) -> None:
        booked.append(booking.number)

    async with run(app) as stage, app.dead_letters() as queue:
        await events.publish(Order(number=2), id="order-2")
        await events.publish(Booked(number=2), id="order-2")
        await stage.settled()
        assert sorted(record.message.type for record in await queue.list()) == ["Booked", "Order"]

        with pytest.raises(Unroutable, match="1 replayed, 1 kept"):
            await queue.replay(await queue.list(), to_group="archive")
        await stage.settled()

        assert ([record.message.type for record in stage.dead_letters], booked) == (["Order"], [2, 2])
