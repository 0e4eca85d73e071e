"""Workers and operators record what happens to single messages."""

from __future__ import annotations

import time
import uuid
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest
from pydantic import BaseModel
from sqlalchemy import select
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import (
    Backoff,
    DeadLetter,
    DeadLetterRecord,
    Delivery,
    Plain,
    Reliamq,
    Settings,
    StoreUnavailable,
    Tenant,
)
from reliamq.database import open_engine
from reliamq.history.recording import buffer, removals
from reliamq.settings import DEFAULT_TABLES, HistorySettings
from reliamq.stores.history_tables import history_tables, stored_key
from reliamq.testing import run
from tests.support.databases import MYSQL, database_url
from tests.support.jobs import run_job
from tests.support.outbox import running
from tests.support.tenants import Order, sql
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]
HOUR = timedelta(hours=1)
KEEP = HistorySettings(keep=HOUR)
FAST_RETRY = Backoff(attempts=2, first=timedelta(milliseconds=20))


class Refund(BaseModel):
    account: str = "a"


@pytest.fixture
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return database_url(request, getattr(request, "param", "sqlite"), tmp_path)


class Shop:
    """An application whose group `mail` is repeatable, and dead-letters negative numbers."""

    def __init__(self, url: str | None, tenants: Sequence[Tenant] | None = None, **options: Any) -> None:
        settings = Settings(**{"broker": f"memory://{uuid.uuid4()}", "database": url, **options})
        self.app = Reliamq(settings, tenants=None if tenants is None else lambda: tenants)
        self.orders = self.app.topic("orders", Order, Refund, key=lambda order: order.account)
        self.handled: list[int] = []
        self.dead: list[DeadLetterRecord] = []
        self.app.on_dead_letter(self.dead.append)

        @self.app.handler(self.orders, group="mail", effects="repeatable")
        async def mail(order: Order) -> None:
            if order.number < 0:
                raise DeadLetter("negative")
            self.handled.append(order.number)

    async def create_dead_letters(self, *message_ids: str, **options: Any) -> None:
        """Publish messages, and wait until they are dead letters. One at a time, because hooks run concurrently."""
        async with self.app, running(self.app.run_worker):
            for message_id in message_ids:
                expected = len(self.dead) + 1
                await self.orders.publish(Order(number=-1), id=message_id, **options)
                await eventually(lambda expected=expected: len(self.dead) == expected)

    async def drop(self) -> int:
        async with self.app.dead_letters() as queue:
            return await queue.drop(await queue.list())


async def read_events(url: str, *kinds: str) -> list[Any]:
    table = history_tables(DEFAULT_TABLES).event
    async with open_engine(url) as engine, engine.connect() as connection:
        rows = await connection.execute(select(table).order_by(table.c.position))
        return [row for row in rows if not kinds or row.event in kinds]


async def wait_for_events(url: str, count: int) -> list[Any]:
    async def expected_events() -> list[Any] | None:
        events = await read_events(url)
        return events if len(events) == count else None

    return await eventually(expected_events)


# --- dropped and replayed dead letters --------------------------------------------------------------------------------


@pytest.mark.full
@pytest.mark.parametrize("url", ["psycopg", "sqlite", "asyncpg", MYSQL], indirect=True)
async def test_drops_and_replays_are_retained_for_the_deduplication_window(url: str) -> None:
    shop = Shop(url)
    await shop.create_dead_letters("first", "second")

    async with shop.app.dead_letters() as queue:
        await queue.drop(shop.dead[:1])
    async with shop.app, shop.app.dead_letters() as queue:
        await queue.replay(shop.dead[1:])

    events = await read_events(url)
    assert [(row.event, row.message_id, row.topic, row.group_name, row.message_key) for row in events] == [
        ("dropped", "first", "orders", "mail", "a"),
        ("replayed", "second", "orders", "mail", "a"),
    ]
    assert events[0].expires_at - events[0].happened_at == pytest.approx(timedelta(days=14).total_seconds())


@pytest.mark.full
async def test_a_drop_is_recorded_in_the_database_of_its_tenant(url: str, tmp_path: Path) -> None:
    acme, bolt, gone = (f"sqlite:///{tmp_path}/{name}.db" for name in ("acme", "bolt", "gone"))
    tenants = [Tenant("acme", database=acme), Tenant("bolt", database=bolt), Tenant("gone", database=gone)]
    shop = Shop(url, tenants, history=KEEP)
    await shop.create_dead_letters("one", tenant="bolt")
    await shop.create_dead_letters("one", tenant="gone")
    tenants.pop()

    assert await shop.drop() == 2
    assert [(row.event, row.message_id) for row in await read_events(bolt)] == [
        ("failed", "bolt/one"),
        ("dropped", "bolt/one"),
    ]
    assert await read_events(acme) == []


async def test_dropping_needs_no_database() -> None:
    shop = Shop(None)
    await shop.create_dead_letters("one")

    assert await shop.drop() == 1


@pytest.mark.full
@pytest.mark.parametrize("problem", ["no table", "no database"])
async def test_only_an_application_that_uses_history_keeps_a_dead_letter_whose_drop_it_cannot_record(
    url: str, problem: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Shop(url)
    await shop.create_dead_letters("one")
    await sql(url, "DROP TABLE reliamq_history_event")
    broken = url if problem == "no table" else f"sqlite:///{tmp_path}/no/such/folder.db"
    broker = shop.app.settings.broker

    with pytest.raises(StoreUnavailable, match="cannot record that dead letters are dropped, so they were not removed"):
        await Shop(broken, broker=broker, history=KEEP).drop()

    assert await Shop(broken, broker=broker).drop() == 1
    assert len([record for record in caplog.records if record.name in ("reliamq.history", "reliamq.database")]) == 1


@pytest.mark.full
async def test_a_frozen_database_delays_a_drop_once_and_not_once_for_each_tenant(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    tenants = [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in ("acme", "bolt")]
    shop = Shop(url, tenants)
    for tenant in tenants:
        await shop.create_dead_letters("one", tenant=tenant.name)
    monkeypatch.setattr(removals, "TIMEOUT_SECONDS", 0.05)
    monkeypatch.setattr(removals, "prepared_source", lambda *_: anyio.sleep_forever())

    assert await shop.drop() == 2
    assert caplog.text.count("reconciliation may report them as missing") == 1


# --- attempts ---------------------------------------------------------------------------------------------------------


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_failures_are_recorded_for_all_handlers_and_successes_only_without_an_inbox(url: str) -> None:
    shop = Shop(url, history=KEEP)
    shop.app.redact_errors(lambda text: text.replace("4111", "…"))
    booked = []

    @shop.app.handler(shop.orders, group="books", effects="transaction", retry=FAST_RETRY)
    async def book(order: Order, session: AsyncSession, delivery: Delivery) -> None:
        if order.number > 0 and delivery.attempt == 1:
            raise ValueError("card 4111 is\0declined")
        booked.append(order.number)

    async with shop.app, running(shop.app.run_worker):
        await shop.orders.publish(Refund(), id="skipped")
        await shop.orders.publish(Order(number=-1), id="dead")
        await shop.orders.publish(Order(number=1), id="one", headers={"correlationid": "chain", "causationid": "cause"})
        await eventually(lambda: 1 in booked and shop.handled and shop.dead)

    events = {(row.group_name, row.message_id): row for row in await read_events(url)}
    assert {key: (row.event, row.attempt, row.detail) for key, row in events.items()} == {
        ("books", "one"): ("failed", 1, "ValueError: card … is\\x00declined"),
        ("mail", "dead"): ("failed", 1, "DeadLetter: negative"),
        ("mail", "one"): ("handled", 1, None),
    }
    failed = events["books", "one"]
    assert (failed.message_type, failed.correlation_id, failed.causation_id) == ("Order", "chain", "cause")
    assert failed.happened_at <= failed.retry_at < failed.happened_at + 1
    assert events["mail", "dead"].retry_at is None


@pytest.mark.full
async def test_each_message_of_a_batch_is_recorded_but_not_a_replay_for_another_group(url: str) -> None:
    shop = Shop(url, history=KEEP)
    seen: list[int] = []

    @shop.app.handler(shop.orders, group="audit", effects="repeatable")
    async def audit(orders: list[Order]) -> None:
        seen.extend(order.number for order in orders)

    await shop.create_dead_letters("dead")
    async with shop.app, shop.app.dead_letters() as queue:
        await queue.replay(shop.dead)
        for number in range(3):
            await shop.orders.publish(Order(number=number), id=str(number))
        async with running(shop.app.run_worker):
            await eventually(lambda: 2 in seen)

    handled = [row.message_id for row in await read_events(url, "handled") if row.group_name == "audit"]
    assert handled == ["dead", "0", "1", "2"]


@pytest.mark.full
async def test_the_error_text_of_a_sensitive_topic_is_not_recorded(url: str) -> None:
    shop = Shop(url, history=KEEP)
    cards = shop.app.topic("cards", Order, sensitive=True)

    @shop.app.handler(cards, group="charges", effects="repeatable", retry=FAST_RETRY)
    async def charge(order: Order) -> None:
        raise ValueError(order.account)

    async with shop.app, running(shop.app.run_worker):
        await cards.publish(Order(number=1, account="secret"))
        await eventually(lambda: shop.dead)

    assert [(row.attempt, row.detail) for row in await read_events(url)] == [(1, "ValueError"), (2, "ValueError")]


@pytest.mark.full
async def test_the_test_harness_records_the_message_of_an_external_topic_as_its_handler_sees_it(url: str) -> None:
    shop = Shop(url, history=KEEP)
    legacy = shop.app.topic("legacy", Order, external=Plain())
    seen = []

    @shop.app.handler(legacy, group="import", effects="transaction")
    async def load(order: Order, session: AsyncSession, delivery: Delivery) -> None:
        seen.append(delivery.message.id)

    async with run(shop.app) as stage:
        await legacy.publish(Order(number=1))
        await stage.settled()
        (event,) = await wait_for_events(str(shop.app.settings.database), 1)

    assert (event.event, event.topic, event.message_type, [event.message_id]) == ("handled", "legacy", "Order", seen)


@pytest.mark.full
@pytest.mark.parametrize("url", ["psycopg", "sqlite", "asyncpg", MYSQL], indirect=True)
async def test_any_key_fits_and_events_expire(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reliamq.history.recording.jobs.DELETE_CHUNK", 1)
    shop = Shop(url, history=KEEP)
    keys = ["ü" * 300, "ü" * 301, "a\0b"]

    async with shop.app, running(shop.app.run_worker):
        for number, key in enumerate(keys):
            await shop.orders.publish(Order(number=number, account=key), id=str(number))
        events = await wait_for_events(url, 3)

        await sql(url, "UPDATE reliamq_history_event SET expires_at = 1 WHERE message_id <> '0'")
        await run_job(shop.app, "history-cleaning")
        (remaining,) = await wait_for_events(url, 1)

    assert {row.message_key for row in events} == {stored_key(key.encode()) for key in keys}
    assert len({row.message_key for row in events}) == 3
    assert remaining.expires_at == pytest.approx(remaining.happened_at + 3600, abs=0.01)
    assert remaining.happened_at <= time.time()


@pytest.mark.full
async def test_handlers_continue_while_events_cannot_be_written_and_the_newest_are_written_later(
    url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for name, value in {"MAX_EVENTS": 10, "BATCH_SIZE": 2, "FLUSH_SECONDS": 0.01, "RETRY_SECONDS": 0.01}.items():
        monkeypatch.setattr(buffer, name, value)
    shop = Shop(url, history=KEEP)

    async with shop.app:
        refuse = "CREATE TRIGGER refuse BEFORE INSERT ON reliamq_history_event BEGIN SELECT RAISE(ABORT, 'down'); END"
        await sql(url, refuse)
        async with running(shop.app.run_worker):
            for number in range(50):
                await shop.orders.publish(Order(number=number), id=str(number))
            await eventually(lambda: len(shop.handled) == 50 and "cannot write history events" in caplog.text)

            await sql(url, "DROP TRIGGER refuse")
            await eventually(lambda: sql(url, "SELECT 1 FROM reliamq_history_event WHERE message_id = '49'"))
            written = await read_events(url)

    assert len(written) <= 14
    assert "discarding 2 history events" in caplog.text
