"""`app.provide` builds a dependency for each attempt if its factory has required parameters."""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import cache, partial, wraps
from pathlib import Path
from typing import Any, Protocol, runtime_checkable
from unittest.mock import AsyncMock

import anyio
import asyncpg
import pytest
from pydantic import BaseModel
from sqlalchemy import Column, Integer, MetaData, Table, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import Backoff, Batch, ConfigurationError, Delivery, IdempotencyKey, Reliamq, Settings, Tenant
from reliamq.spi import HandlerSignatureError
from reliamq.testing import Stage, run
from tests.support.outbox import running
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
TABLES = MetaData()
ENTRIES = Table("entries", TABLES, Column("number", Integer))
ONCE = Backoff(attempts=1)


class Order(BaseModel):
    number: int


class Refund(BaseModel):
    number: int


@dataclass
class Ledger:
    session: AsyncSession

    async def add(self, number: int) -> None:
        await self.session.execute(ENTRIES.insert().values(number=number))


@dataclass
class Value:
    content: Any


@dataclass
class Service:
    ledger: Ledger
    delivery: Delivery
    order: Order | Refund
    value: Value


@pytest.fixture
def app() -> Reliamq:
    app = Reliamq()
    app.topic("orders", Order, Refund, key=lambda _: "one key")
    return app


def register(app: Reliamq, function: Any, **options: Any) -> None:
    app.handler(app.topics["orders"], **{"group": "books", "effects": "transaction", "retry": ONCE, **options})(
        function
    )


async def deliver(stage: Stage, *numbers: int) -> None:
    for number in numbers:
        await stage.publish(stage.app.topics["orders"], Order(number=number), id=str(number))
    await stage.advance()


async def committed(app: Reliamq) -> list[int]:
    """Return the numbers in the ledger, after checking that the inbox has exactly their messages."""
    async with app.transaction() as session:
        numbers = sorted(await session.scalars(ENTRIES.select()))
        assert sorted(map(int, await session.scalars(text("SELECT message_id FROM reliamq_processed")))) == numbers
    return numbers


async def book(order: Order, ledger: Ledger) -> None:
    await ledger.add(order.number)
    assert order.number > 0


async def book_all(orders: list[Order | Refund], ledger: Ledger) -> None:
    for order in orders:
        await book(order, ledger)


async def create_ledger(session: AsyncSession) -> Ledger:
    return Ledger(session)


@asynccontextmanager
async def suppressing_ledger(session: AsyncSession) -> AsyncIterator[Ledger]:
    with suppress(AssertionError):
        yield Ledger(session)


class LedgerOf[T](Ledger):
    pass


class Ledgers:
    def __call__(self, session: AsyncSession, delivery: Delivery = None, unannotated=1, **options: Any) -> Ledger:
        assert delivery == "bound"
        return Ledger(session)


# --- transactions ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("factory", "handler"),
    [
        (Ledger, book),
        (Ledger, book_all),
        (LedgerOf[Order], book),
        (create_ledger, book),
        (suppressing_ledger, book),
        (partial(Ledgers(), delivery="bound"), book),
    ],
)
async def test_a_repository_commits_or_rolls_back_with_the_inbox(
    app: Reliamq, factory: Any, handler: Any, caplog: pytest.LogCaptureFixture
) -> None:
    app.provide(Ledger, factory)
    register(app, handler)

    async with run(app, metadata=TABLES, deliver_twice=True) as stage:
        await deliver(stage, 1, -2, 3)

        assert await committed(app) == [1, 3]
        assert len(stage.dead_letters) == 1
    assert "no parameter for the session" not in caplog.text


async def test_exit_code_is_part_of_the_transaction_of_a_sync_handler(app: Reliamq) -> None:
    @contextmanager
    def write_on_exit(session: Session, order: Order) -> Iterator[Value]:
        with suppress(AssertionError):
            yield Value(None)
        session.execute(ENTRIES.insert().values(number=order.number))
        assert order.number != 2

    def handle(order: Order, value: Value) -> None:
        assert order.number != 3

    app.provide(Value, write_on_exit)
    register(app, handle)

    async with run(app, metadata=TABLES, deliver_twice=True) as stage:
        await deliver(stage, 1, 2, 3)
        assert await committed(app) == [1]


@pytest.mark.full
async def test_a_replacement_can_switch_to_a_native_connection(app: Reliamq, postgresql_url: str) -> None:
    def from_connection(connection: asyncpg.Connection) -> Value:
        return Value(connection)

    async def handle(order: Order | Refund, value: Value) -> None:
        await value.content.execute("INSERT INTO entries VALUES ($1)", order.number)
        assert order.number > 0

    app.provide(Value, Value(None))
    register(app, handle)
    app.provide(Value, from_connection, replace=True)

    async with run(app, metadata=TABLES, database=postgresql_url, deliver_twice=True) as stage:
        await deliver(stage, 1, -2)
        assert await committed(app) == [1]


@pytest.mark.full
async def test_each_message_of_a_shared_commit_gets_a_dependency_for_its_tenant(tmp_path: Path) -> None:
    tenants = [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in ("acme", "bolt")]
    settings = Settings(broker=f"memory://{uuid.uuid4().hex}", database=f"sqlite:///{tmp_path}/main.db")
    app = Reliamq(settings, tenants=lambda: tenants)
    orders = app.topic("orders", Order, Refund)
    built = []

    def create(session: AsyncSession, tenant: Tenant, event: Order | Refund) -> Ledger:
        built.append((tenant.name, event.number))
        return Ledger(session)

    async def handle(event: Order | Refund, ledger: Ledger) -> None:
        await ledger.add(event.number)

    app.provide(Ledger, create)
    register(app, handle, batch=Batch(size=2))

    async with app:
        for number, tenant in enumerate(tenants):
            await sql(str(tenant.database), "CREATE TABLE entries (number integer)")
            await orders.publish(Order(number=number), tenant=tenant.name)
            await orders.publish(Refund(number=number + 10), tenant=tenant.name)
        async with running(app.run_worker):
            await eventually(lambda: len(built) == 4)

    assert sorted(built) == [("acme", 0), ("acme", 10), ("bolt", 1), ("bolt", 11)]
    for number, tenant in enumerate(tenants):
        assert await sql(str(tenant.database), "SELECT number FROM entries ORDER BY 1") == [number, number + 10]


async def test_a_schedule_with_a_repository_runs_in_a_transaction(app: Reliamq) -> None:
    app.provide(Ledger, Ledger)

    @app.every("0 * * * *")
    async def hourly(ledger: Ledger) -> None:
        await ledger.add(7)

    async with run(app, metadata=TABLES, deliver_twice=True) as stage:
        await stage.advance(hours=1)
        async with app.transaction() as session:
            assert list(await session.scalars(ENTRIES.select())) == [7]


# --- lifetime --------------------------------------------------------------------------------------------------------


async def test_each_type_is_built_once_per_attempt_and_not_for_a_duplicate(app: Reliamq) -> None:
    services = []

    async def handle(order: Order, service: Service, ledger: Ledger, session: AsyncSession) -> None:
        assert service.ledger is ledger
        assert ledger.session is session
        assert service.order is order
        services.append(service)
        assert service.delivery.attempt == 2

    app.provide(Service, Service)
    app.provide(Ledger, Ledger)
    app.provide(Value, lambda: Value("shared"))
    register(app, handle, retry=Backoff(attempts=3))

    async with run(app, deliver_twice=True) as stage:
        await deliver(stage, 1)

    first, second = services
    assert first.ledger is not second.ledger
    assert first.value is second.value


async def test_a_timeout_covers_the_factories_and_exits_those_that_were_entered(app: Reliamq) -> None:
    exited = []

    @contextmanager
    def open_value(order: Order) -> Iterator[Value]:
        try:
            yield Value(None)
        finally:
            exited.append(order.number)

    async def hang(value: Value) -> Any:
        await anyio.sleep_forever()

    app.provide(Value, open_value)
    app.provide(Ledger, hang)
    register(app, book, effects="repeatable", timeout=timedelta(milliseconds=10))

    async with run(app) as stage:
        await deliver(stage, 1)
        assert (exited, len(stage.dead_letters)) == ([1], 1)


async def test_a_call_and_its_handler_each_get_their_dependencies(app: Reliamq) -> None:
    def from_key(key: IdempotencyKey) -> Value:
        return Value(key)

    def charge(value: Value) -> str:
        return value.content

    async def store(order: Order, reference: str, key: IdempotencyKey, value: Value, ledger: Ledger) -> None:
        assert reference == key == value.content
        await ledger.add(order.number)

    app.provide(Value, from_key)
    app.provide(Ledger, Ledger)
    register(app, store, call=charge)

    async with run(app, metadata=TABLES) as stage:
        await deliver(stage, 1)
        assert await committed(app) == [1]


async def test_the_harness_replaces_a_nested_dependency_without_building_it(app: Reliamq) -> None:
    def unavailable(session: AsyncSession) -> Ledger:
        raise ConnectionError

    async def handle(order: Order, service: Service) -> None:
        await service.ledger.add(service.value)

    app.provide(Ledger, unavailable)
    app.provide(Value, Value(None))
    app.provide(Service, Service)
    register(app, handle)
    fake = AsyncMock()

    async with run(app) as stage:
        stage.replace(Ledger, fake)
        stage.replace(Value, 5)
        await deliver(stage, 1)

    fake.add.assert_awaited_once_with(5)


@runtime_checkable
class Books(Protocol):
    async def add(self, number: int) -> None: ...


async def test_a_class_is_built_for_the_protocol_that_it_implements(app: Reliamq) -> None:
    async def handle(order: Order, books: Books) -> None:
        await books.add(order.number)

    app.provide(Books, Ledger)
    register(app, handle)

    async with run(app, metadata=TABLES) as stage:
        await deliver(stage, 1)
        assert await committed(app) == [1]


class Options(BaseModel):
    """Declares a required field and fills it itself, as a settings class does."""

    url: str

    def __init__(self, **values: Any) -> None:
        super().__init__(url="from the environment")


@wraps(create_ledger)
def injected(*arguments: Any, **keywords: Any) -> Any:
    return create_ledger(None)


async def test_a_factory_that_works_without_arguments_runs_once_per_worker(app: Reliamq) -> None:
    received = []

    def with_default(delivery: Delivery = None) -> Value:
        return Value(delivery)

    async def handle(order: Order, options: Options, ledger: Ledger, value: Value, state: dict) -> None:
        received.append((options, ledger, value, state))

    for kind, factory in {Options: Options, Ledger: injected, Value: with_default, dict: dict}.items():
        app.provide(kind, factory)
    register(app, handle, effects="repeatable")

    async with run(app) as stage:
        await deliver(stage, 1, 2)

    assert list(map(id, received[0])) == list(map(id, received[1]))


# --- mistakes --------------------------------------------------------------------------------------------------------


class UnitOfWork(Ledger):
    async def __aenter__(self) -> None: ...
    async def __aexit__(self, *exc_info: object) -> None: ...


def from_service(service: Service) -> Ledger: ...
def from_path(path: Path) -> Ledger: ...
def from_refund(refund: Refund) -> Ledger: ...
def from_delivery(delivery: Delivery) -> Ledger: ...
def from_deliveries(deliveries: list[Delivery]) -> Ledger: ...
def from_undefined(value: Undefined) -> Ledger: ...  # noqa: F821
def book_sync(order: Order, ledger: Ledger) -> None: ...
async def book_natively(order: Order, connection: asyncpg.Connection, ledger: Ledger) -> None: ...


@pytest.mark.parametrize(
    ("factory", "handler", "options", "problem"),
    [
        (from_service, book, {}, "dependency cycle, Ledger -> Service -> Ledger; remove"),
        (from_path, book, {}, r"'ledger.path' \(in the factory of Ledger\) has type Path.*provide it before"),
        (lambda session: Ledger(session), book, {}, "'ledger.session' .* needs a type annotation"),
        (from_undefined, book, {}, "factory of Ledger.*'Undefined' is not defined"),
        (from_refund, book, {}, "'ledger.refund' takes Refund, but its handler takes Order"),
        (from_delivery, book_all, {}, "'ledger.delivery' must be a list"),
        (from_deliveries, book, {}, "'ledger.deliveries' is a list, but the handler takes one message"),
        (suppressing_ledger.__wrapped__, book, {}, "decorate it with @contextlib.asynccontextmanager"),
        (suppressing_ledger, book_sync, {}, "which is async, but the handler is a plain def"),
        (UnitOfWork, book, {}, "a context manager that would not be entered"),
        (Ledger, book_sync, {}, "is an AsyncSession, but the handler is a plain def"),
        (Ledger, book_natively, {}, "a second kind of session or connection"),
        (Ledger, book, {"effects": "lease"}, 'which only effects="transaction" has'),
        (Ledger, book, {"call": book}, "'ledger.session' .* none is open during the call"),
    ],
)
def test_a_factory_that_does_not_fit_its_handler_is_refused(
    app: Reliamq, factory: Any, handler: Any, options: dict[str, Any], problem: str
) -> None:
    app.provide(Service, Service)
    app.provide(Ledger, factory)

    with pytest.raises(HandlerSignatureError, match=problem):
        register(app, handler, **options)


async def test_a_refused_replacement_changes_nothing(app: Reliamq) -> None:
    app.provide(Ledger, Ledger)
    register(app, book)

    with pytest.raises(HandlerSignatureError, match="has type Path"):
        app.provide(Ledger, from_path, replace=True)

    async with run(app, metadata=TABLES) as stage:
        await deliver(stage, 1)
        assert await committed(app) == [1]


async def test_a_result_of_the_wrong_type_fails_the_attempt(app: Reliamq) -> None:
    app.provide(Ledger, from_delivery)
    register(app, book)

    async with run(app) as stage:
        await deliver(stage, 1)
        assert "the factory of Ledger produced a value of type NoneType" in stage.dead_letters[0].reason


async def test_a_decorator_that_hides_the_parameters_stops_the_worker() -> None:
    app = Reliamq(Settings(broker=f"memory://{uuid.uuid4().hex}"))
    app.topic("orders", Order)
    app.provide(Ledger, cache(from_delivery))
    register(app, book, effects="repeatable")

    async with app:
        with pytest.raises(ConfigurationError, match=r"declares parameters \(delivery\).*an undecorated function"):
            await app.run_worker(anyio.Event())


def test_a_protocol_that_cannot_be_checked_is_refused(app: Reliamq) -> None:
    class Unchecked(Protocol):
        def add(self) -> None: ...

    with pytest.raises(ConfigurationError, match="runtime_checkable"):
        app.provide(Unchecked, Ledger)
