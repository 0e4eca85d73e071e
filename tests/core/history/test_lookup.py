"""`app.history` finds messages by id, key and correlation id, and links them into chains."""

from __future__ import annotations

import time
import uuid
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest
from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import (
    ConfigurationError,
    DeadLetter,
    DeadLetterRecord,
    Delivery,
    Reliamq,
    Settings,
    Tenant,
    Topic,
    outbox,
    testing,
)
from reliamq.history import GroupState, History, MessageHistory, MessageState
from reliamq.parts.paging import PAGE
from tests.support.databases import MYSQL
from tests.support.local_app import Order
from tests.support.outbox import database as database
from tests.support.tenants import sql
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]

KEEP = {"outbox": {"keep": "1d"}}
ORDER = Order(number=1)


def settings(database: str | None, **values: Any) -> Settings:
    values = {"broker": f"memory://{uuid.uuid4()}", "relay": {"poll": "10ms"}, **values}
    return Settings(database=database, **values)


@pytest.fixture
def app(tmp_path: Path) -> Reliamq:
    return Reliamq(settings(f"sqlite:///{tmp_path}/app.db", **KEEP))


def orders_of(app: Reliamq, name: str = "orders") -> Topic[Order]:
    return app.topic(name, Order, key=lambda order: order.account, groups=["g"])


async def add(app: Reliamq, topic: Topic[Order], order: Order = ORDER, tenant: str | None = None, **rest: Any) -> str:
    async with app.transaction(tenant=tenant) as session:
        return outbox.add(session, topic, order, **rest)


@asynccontextmanager
async def serving(app: Reliamq) -> AsyncIterator[None]:
    stop = anyio.Event()
    async with app, anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_relay, stop)
        tasks.start_soon(app.run_worker, stop)
        yield
        stop.set()


def walk(messages: Sequence[MessageHistory]) -> Iterator[MessageHistory]:
    for message in messages:
        yield message
        yield from walk(message.caused)


def shape(messages: Sequence[MessageHistory]) -> dict[str, Any]:
    return {message.id: shape(message.caused) for message in messages}


async def wait_until_handled(app: Reliamq, query: str, count: int) -> History:
    """Return the history as soon as it has this many messages, and every group has handled them."""

    async def complete_history() -> History | None:
        history = await app.history(query)
        states = [[group.state for group in message.groups] for message in walk(history.messages)]
        return history if states == [[GroupState.HANDLED]] * count else None

    return await eventually(complete_history)


@pytest.mark.parametrize("database", ["psycopg", *full("sqlite", "asyncpg"), MYSQL], indirect=True)
async def test_every_message_of_a_chain_finds_the_whole_chain(database: str) -> None:
    app = Reliamq(settings(database, **KEEP))
    orders = orders_of(app)

    @app.handler(orders, group="g", effects="transaction")
    async def handle(order: Order, session: AsyncSession) -> None:
        if order.number < 3:
            following = Order(number=order.number + 1, account=f"key {order.number + 1}")
            outbox.add(session, orders, following, id=f"m{following.number}", headers={"nul": "\0"})

    async with serving(app):
        await add(app, orders, Order(number=3, account="unrelated"), id="m10", correlation_id='№ "47%_\\11" ')
        await add(app, orders, id="m1", correlation_id='№ "47%_\\11"')
        history = await wait_until_handled(app, "m1", 3)

    assert shape(history.messages) == {"m1": {"m2": {"m3": {}}}}
    for query in ("m3", "key 2", '№ "47%_\\11"'):
        assert shape((await app.history(query)).messages) == shape(history.messages)
    for query in ("M1", "m1 ", "key", '№ "47', "%", "m1\0", "\udcff", "\ud800"):
        assert (await app.history(query)).messages == ()

    (first,) = history.messages
    assert (first.state, first.topic, first.type, first.key) == (MessageState.SENT, "orders", "Order", b"ada")
    assert None not in (first.created_at, first.sent_at, first.groups[0].at)
    assert (history.is_truncated, history.notes) == (False, ())


async def test_delayed_unsent_and_parked_messages_are_found(app: Reliamq) -> None:
    orders = orders_of(app)
    due = datetime(2100, 1, 1, tzinfo=UTC)
    async with app:
        await add(app, orders, id="delayed", at=due)
        await add(app, orders, id="unsent")
        await add(app, orders, id="parked")
        await add(app, orders, id="never", at=datetime.max.replace(tzinfo=UTC))
    parking = "UPDATE reliamq_outbox SET parked_at = 1000, error = 'too large' WHERE message_id = 'parked'"
    await sql(app.settings.database or "", parking)

    delayed, unsent, parked, never = (await app.history("ada")).messages

    assert (delayed.state, delayed.due_at, delayed.groups) == (MessageState.DELAYED, due, ())
    assert (unsent.state, unsent.due_at) == (MessageState.UNSENT, None)
    assert (parked.state, parked.error) == (MessageState.PARKED, "too large")
    assert parked.parked_at == datetime.fromtimestamp(1000, UTC)
    assert never.due_at and never.due_at.year == 9999  # noqa: PT018  # the first part is for the type checker


@pytest.mark.full
async def test_a_sent_message_still_has_its_due_time_and_consumers_get_no_header_for_it(app: Reliamq) -> None:
    orders = orders_of(app)
    due = datetime(2020, 1, 1, tzinfo=UTC)
    headers: list[object] = []

    @app.handler(orders, group="g", effects="transaction")
    async def handle(order: Order, delivery: Delivery, session: AsyncSession) -> None:
        headers.append(delivery.message.headers)

    async with serving(app):
        await add(app, orders, at=due)
        await add(app, orders, delay=timedelta(milliseconds=50))
        at, delayed = (await wait_until_handled(app, "ada", 2)).messages

    assert (at.due_at, headers) == (due, [{}, {}])
    assert delayed.due_at is not None
    assert delayed.created_at is not None
    assert (delayed.due_at - delayed.created_at).total_seconds() == pytest.approx(0.05, abs=0.001)


@pytest.mark.full
async def test_without_retention_the_inbox_and_the_dead_letters_are_searched(tmp_path: Path) -> None:
    app = Reliamq(settings(f"sqlite:///{tmp_path}/app.db"))
    orders = orders_of(app)
    dead: list[object] = []
    app.on_dead_letter(lambda record: dead.append(record))

    @app.handler(orders, group="g", effects="transaction")
    async def handle(order: Order, session: AsyncSession) -> None:
        if order.number == 2:
            raise DeadLetter("out of stock")
        outbox.add(session, orders, Order(number=2, account="bob"), id="second")

    async with serving(app):
        await orders.publish(ORDER, id="first")
        await eventually(lambda: dead)

    for query in ("first", "second", "bob"):
        history = await app.history(query)
        first, second = walk(history.messages)
        assert shape(history.messages) == {"first": {"second": {}}}
        assert (first.state, first.groups[0].state) == (MessageState.UNRECORDED, GroupState.HANDLED)
        assert (second.groups[0].state, second.key) == (GroupState.DEAD, b"bob")
        assert "set outbox.keep" in history.notes[0]


@pytest.mark.full
async def test_the_records_of_a_repeatable_handler_are_searched(tmp_path: Path) -> None:
    app = Reliamq(settings(f"sqlite:///{tmp_path}/app.db", history={"keep": "1d"}))
    orders = orders_of(app)
    long_key = "k" * 300

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order) -> None:
        if order.number == 1:
            await orders.publish(Order(number=2, account=long_key), id="second")

    async with serving(app):
        await orders.publish(ORDER, id="first")
        history = await wait_until_handled(app, long_key, 2)

    assert shape(history.messages) == {"first": {"second": {}}}


@pytest.mark.full
async def test_a_chain_crosses_tenants_unless_the_lookup_names_one(tmp_path: Path) -> None:
    tenants = [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in ("acme", "zeta")]
    app = Reliamq(settings(None, **KEEP), tenants=lambda: tenants)
    orders = orders_of(app)

    @app.handler(orders, group="g", effects="transaction")
    async def handle(order: Order, session: AsyncSession) -> None:
        if order.number == 1:
            await add(app, orders, Order(number=2, account="bob"), tenant="zeta", id="second")

    async with serving(app):
        await add(app, orders, Order(number=2, account="eve"), tenant="zeta", id="first")
        await add(app, orders, tenant="acme", id="first")
        history = await wait_until_handled(app, "bob", 2)

    first, second = walk(history.messages)
    assert (first.id, first.tenant, first.caused) == ("first", "acme", (second,))
    assert (second.tenant, second.causation_id) == ("zeta", "acme/first")
    for query in ("ada", "acme/ada", "acme/first"):
        assert shape((await app.history(query)).messages) == {"first": {"second": {}}}
    assert shape((await app.history("first", tenant="acme")).messages) == {"first": {}}
    assert (await app.history("ada", tenant="zeta")).messages == ()
    with pytest.raises(ConfigurationError, match="unlisted"):
        await app.history("ada", tenant="unlisted")


@pytest.mark.full
async def test_tenants_in_schemas_are_searched(postgresql_url: str) -> None:
    await sql(postgresql_url, "CREATE SCHEMA acme", "CREATE SCHEMA zeta")
    tenants = [Tenant(name, schema=name) for name in ("acme", "zeta")]
    app = Reliamq(settings(postgresql_url, **KEEP), tenants=lambda: tenants)
    orders = orders_of(app)
    async with app:
        await add(app, orders, tenant="zeta", correlation_id="c")

    history = await app.history("c")

    assert ([message.tenant for message in history.messages], history.notes) == (["zeta"], ())


@pytest.mark.full
async def test_the_limit_keeps_the_newest_chains_whole(app: Reliamq) -> None:
    orders = orders_of(app)
    async with app:
        for name in "abc":
            await add(app, orders, id=name)
            caused = Order(number=2, account="bob")
            await add(app, orders, caused, id=f"{name}2", correlation_id=name, headers={"causationid": name})

    limited = await app.history("ada", limit=4)

    assert (shape(limited.messages), limited.is_truncated) == ({"b": {"b2": {}}, "c": {"c2": {}}}, True)
    assert not (await app.history("ada", limit=6)).is_truncated


@pytest.mark.full
async def test_a_cycle_of_ids_is_shown_once(app: Reliamq) -> None:
    orders = orders_of(app)
    async with app:
        for name, cause in (("a", "b"), ("b", "a"), ("self", "self")):
            await add(app, orders, id=name, headers={"causationid": cause})

    assert shape((await app.history("ada")).messages) == {"a": {"b": {}}, "self": {}}


@pytest.mark.full
async def test_a_message_is_linked_only_to_a_cause_that_is_certain(app: Reliamq) -> None:
    """Ids are unique only within a topic, and a bridge passes them on."""
    first, second, third = (orders_of(app, name) for name in ("first", "second", "third"))
    caused = {"correlationid": "same", "causationid": "same"}
    async with app:
        await add(app, first, id="same")
        await add(app, second, id="same", headers=caused)
        await add(app, third, id="last", headers=caused)

    assert shape((await app.history("last")).messages) == {"same": {"same": {}}, "last": {}}


@pytest.mark.full
async def test_a_long_chain_is_split_into_trees_of_limited_depth(app: Reliamq) -> None:
    orders = orders_of(app)
    async with app, app.transaction() as session:
        for number in range(120):
            headers = {"causationid": f"m{number - 1:03}"}
            outbox.add(session, orders, ORDER, id=f"m{number:03}", correlation_id="c", headers=headers)

    history = await app.history("m060", limit=1000)

    assert [message.id for message in history.messages] == ["m000", "m050", "m100"]
    assert len(list(walk(history.messages))) == 120


@pytest.mark.full
async def test_a_service_that_cannot_be_read_is_named_and_hides_nothing_else(tmp_path: Path) -> None:
    (tmp_path / "broken.db").write_text("not a database" * 100)
    services = {"billing": {"database": f"sqlite:///{tmp_path}/broken.db"}}
    app = Reliamq(settings(f"sqlite:///{tmp_path}/app.db", services=services, **KEEP))
    orders = orders_of(app)
    async with app:
        await add(app, orders, id="m")

    history = await app.history("m")

    assert shape(history.messages) == {"m": {}}
    assert history.notes[0].startswith("service 'billing' was not searched")


@pytest.mark.full
async def test_a_table_that_the_user_may_not_read_is_named(postgresql_url: str) -> None:
    owner = Reliamq(settings(postgresql_url, **KEEP))
    orders = orders_of(owner)
    async with owner:
        await add(owner, orders, id="m")
    user = f"reader_{uuid.uuid4().hex}"
    await sql(postgresql_url, f"CREATE ROLE {user} LOGIN", f"GRANT SELECT ON reliamq_outbox TO {user}")
    reader = Reliamq(settings(make_url(postgresql_url).set(username=user).render_as_string(False), **KEEP))

    history = await reader.history("ada")

    assert shape(history.messages) == {"m": {}}
    assert "reliamq_outbox_sent of this application cannot be read" in history.notes[0]


@pytest.mark.full
async def test_a_truncated_scan_of_dead_letters_is_reported(app: Reliamq, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reliamq.history.lookup.dead_letters.MAX_DEAD_LETTERS", 1)
    orders = orders_of(app)
    messages = [orders.message(ORDER, id=f"m{number}") for number in range(PAGE + 1)]
    records = [DeadLetterRecord(message, "g", "handle", "no", "", 1, message.time, "") for message in messages]
    async with app, app.backend.dead_letters() as queue:
        await queue.add(records, deadline=time.monotonic() + 60)

        history = await app.history(f"m{PAGE}")

    assert shape(history.messages) == {f"m{PAGE}": {}}
    assert "dead letters were searched by key and correlation id" in history.notes[0]


@pytest.mark.full
async def test_a_lookup_works_in_the_test_harness() -> None:
    app = Reliamq()
    orders = orders_of(app)

    @app.handler(orders, group="g", effects="transaction")
    async def handle(order: Order, session: AsyncSession) -> None:
        outbox.add(session, orders, order, id="second", delay=timedelta(days=1))

    async with testing.run(app) as stage:
        await orders.publish(ORDER, id="first")
        await stage.settled()
        history = await app.history("first")

    assert shape(history.messages) == {"first": {"second": {}}}


@pytest.mark.full
async def test_an_empty_result_lists_the_searched_sources_and_the_relevant_settings(tmp_path: Path) -> None:
    app = Reliamq(settings(f"sqlite:///{tmp_path}/app.db"))
    await app.create_tables()

    notes = " ".join((await app.history("4711")).notes)

    for words in ("searched the outbox", "dead-letter queue", "set outbox.keep", "set history.keep", "'services'"):
        assert words in notes


async def test_an_application_without_a_database_searches_its_dead_letters() -> None:
    app = Reliamq(settings(None))
    orders = orders_of(app)
    dead: list[object] = []
    app.on_dead_letter(lambda record: dead.append(record))

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order) -> None:
        raise DeadLetter("no")

    stop = anyio.Event()
    async with app, anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_worker, stop)
        await orders.publish(ORDER)
        await eventually(lambda: dead)
        stop.set()

    (message,) = (await app.history("ada")).messages
    assert [group.state for group in message.groups] == [GroupState.DEAD]


@pytest.mark.parametrize(
    ("query", "limit", "error"),
    [("", 1, "query"), (4711, 1, "query"), ("x" * 1001, 1, "query"), ("x", 0, "limit"), ("x", 1001, "limit")],
    ids=range(5),
)
async def test_invalid_arguments_are_named(app: Reliamq, query: Any, limit: int, error: str) -> None:
    with pytest.raises(ConfigurationError, match=f"history: {error} must be"):
        await app.history(query, limit=limit)
