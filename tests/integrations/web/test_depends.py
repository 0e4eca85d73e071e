"""Handlers share the dependencies of a FastAPI application."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import lru_cache, partial
from typing import Annotated, Any

import pytest
from fastapi import Depends, FastAPI, Header, Request
from sqlalchemy import insert, select
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, DeadLetter, Reliamq, Topic
from reliamq.fastapi import Attachment, LifespanState, Outbox, Publisher, Session, SyncOutbox, SyncSession, attach
from reliamq.spi import HandlerSignatureError
from reliamq.testing import Stage, run
from tests.integrations.web.shops import ORDERS, Placed, Shop
from tests.integrations.web.versions import needs_request_sessions

pytestmark = pytest.mark.anyio
events: list[str] = []


@asynccontextmanager
async def lifespan(api: FastAPI) -> AsyncIterator[dict[str, str]]:
    yield {"currency": "EUR"}


@pytest.fixture
def web(app: Reliamq) -> Attachment:
    events.clear()
    return attach(FastAPI(lifespan=lifespan), app, worker="apart")


@pytest.fixture
def orders(app: Reliamq) -> Topic[Placed]:
    return app.topic("orders", Placed)


async def deliver(stage: Stage, orders: Topic[Placed], *numbers: int) -> None:
    for number in numbers:
        await stage.publish(orders, Placed(number=number))
        await stage.settled()


# --- the same in an endpoint and in a handler ------------------------------------------------------------------------


@lru_cache
def rate() -> int:
    return 2


def counted(times: Annotated[int, Depends(rate)], start: int = 10) -> Iterator[int]:
    events.append("count")
    yield start * times + events.count("count")
    events.append("counted")


class Prices:
    def __init__(self, count: int = Depends(counted)) -> None:
        self.count = count

    async def __call__(self, count: Annotated[int, Depends(counted, use_cache=False)]) -> AsyncIterator[int]:
        events.append("price")
        yield count
        events.append("priced")


async def named(name: str = "") -> str:
    return name


@contextmanager
def in_block() -> Iterator[str]:
    yield "block"


async def record(
    prices: Annotated[Prices, Depends()],
    count: Annotated[int, Depends(counted)],
    uncached: Annotated[int, Depends(Prices(0))],
    name: Annotated[str, Depends(partial(named, name="ada"))],
    block: Annotated[str, Depends(in_block)],
) -> None:
    events.append(f"{prices.count} {count} {uncached} {name} {block}")


@pytest.mark.full
@pytest.mark.parametrize("overrides", [{}, {rate: lambda: 3}])
async def test_a_handler_gets_the_same_dependencies_as_an_endpoint(
    overrides: dict[Any, Any], app: Reliamq, web: Attachment, orders: Topic[Placed]
) -> None:
    """This notices when FastAPI changes what `Depends` means."""
    web.api.get("/", dependencies=[Depends(record)])(lambda: None)

    @app.handler(orders, group="billing", effects="repeatable")
    @web.inject
    async def bill(placed: Placed, _: Annotated[None, Depends(record)]) -> None: ...

    web.api.dependency_overrides = overrides
    async with run(app) as stage, Shop(app, orders, web.api).client() as client:
        await client.get("/")
        of_endpoint = events.copy()
        events.clear()
        await deliver(stage, orders, 1)

    assert events == of_endpoint
    assert ("31 31 32 ada block" if overrides else "21 21 22 ada block") in events


# --- the handler's own transaction -----------------------------------------------------------------------------------


class Books:
    def __init__(self, session: Session, outbox: Outbox, state: LifespanState) -> None:
        self.session = session
        self.outbox = outbox
        self.currency = state.currency


def suppressing() -> Iterator[None]:
    with suppress(Exception):
        yield


async def stored(app: Reliamq) -> list[int]:
    async with app.transaction() as session:
        return list(await session.scalars(select(ORDERS.c.number)))


@pytest.mark.full
@pytest.mark.parametrize("kind", ["async", "plain"])
async def test_a_dependency_gets_the_handlers_transaction_and_cannot_hide_its_failure(
    kind: str, app: Reliamq, web: Attachment, orders: Topic[Placed]
) -> None:
    billed = app.topic("billed", Placed)

    async def in_task(
        placed: Placed, own: AsyncSession, books: Annotated[Books, Depends()], _: Annotated[None, Depends(suppressing)]
    ) -> None:
        assert (books.session, books.currency) == (own, "EUR")
        await own.run_sync(lambda session: plain(placed, session, books.outbox, None))

    def plain(
        placed: Placed, session: SyncSession, outbox: SyncOutbox, _: Annotated[None, Depends(suppressing)]
    ) -> None:
        session.execute(insert(ORDERS).values(number=placed.number))
        outbox.add(billed, placed)
        if placed.number == 2:
            raise DeadLetter("it is the second")

    app.handler(orders, group="billing", effects="transaction")(web.inject(in_task if kind == "async" else plain))
    async with run(app, metadata=ORDERS.metadata, deliver_twice=True) as stage:
        await deliver(stage, orders, 1, 2)

        assert (await stored(app), stage.published(billed)) == ([1], [Placed(number=1)])
        assert ["it is the second" in record.reason for record in stage.dead_letters] == [True]


async def failing_late(session: Session) -> AsyncIterator[None]:
    yield
    raise ValueError("too late")


async def test_a_dependency_that_fails_after_its_yield_undoes_the_transaction_but_not_a_publish(
    app: Reliamq, web: Attachment, orders: Topic[Placed]
) -> None:
    billed = app.topic("billed", Placed)

    @app.handler(orders, group="billing", effects="transaction", retry=Backoff(attempts=1))
    @web.inject
    async def bill(placed: Placed, session: Session, publisher: Publisher, _: None = Depends(failing_late)) -> None:
        await session.execute(insert(ORDERS).values(number=placed.number))
        await publisher.publish(billed, placed)

    async with run(app, metadata=ORDERS.metadata) as stage:
        await deliver(stage, orders, 1)

        assert (await stored(app), len(stage.dead_letters), len(stage.published(billed))) == ([], 1, 1)


# --- refusals --------------------------------------------------------------------------------------------------------


def user_of(request: Request) -> None: ...


def language(accept: Annotated[str, Header()] = "en") -> None: ...


def greeting(_: Annotated[None, Depends(language)]) -> None: ...


async def with_request(placed: Placed, user: Annotated[None, Depends(user_of)]) -> None: ...


async def with_header(placed: Placed, greet: Annotated[None, Depends(greeting)]) -> None: ...


async def with_lifespan(placed: Placed, value: Annotated[int, Depends(rate, scope="lifespan")]) -> None: ...


def with_async(placed: Placed, name: Annotated[str, Depends(named)]) -> None: ...


async def with_outbox(placed: Placed, outbox: Outbox) -> None: ...


async def with_own_request(placed: Placed, request: Request) -> None: ...


async def with_yield(placed: Placed) -> AsyncIterator[None]:
    yield


@pytest.mark.parametrize(
    ("handler", "expected"),
    [
        (with_request, "'user' needs user_of, whose parameter 'request' comes from a request"),
        (with_header, "'greet' needs language, whose parameter 'accept' comes from a request"),
        pytest.param(with_lifespan, 'has scope="lifespan"', marks=needs_request_sessions),
        (with_async, "is async, but the handler is a plain def"),
        (with_outbox, 'only effects="transaction" has'),
        (with_own_request, "'request' has type Request"),
        (with_yield, "is a generator function"),
    ],
)
def test_an_unsupported_dependency_is_refused_at_registration(
    handler: Any, expected: str, app: Reliamq, web: Attachment, orders: Topic[Placed]
) -> None:
    with pytest.raises(HandlerSignatureError, match=f"{handler.__name__}: .*{expected}"):
        app.handler(orders, group="billing", effects="repeatable")(web.inject(handler))


# --- call= -----------------------------------------------------------------------------------------------------------


async def test_a_call_and_its_handler_both_get_dependencies(
    app: Reliamq, web: Attachment, orders: Topic[Placed]
) -> None:
    prices: list[int] = []

    @web.inject
    async def ask_for_price(placed: Placed, count: Annotated[int, Depends(counted)]) -> int:
        return placed.number * count

    @app.handler(orders, group="billing", effects="transaction", call=ask_for_price)
    @web.inject
    async def bill(placed: Placed, price: int, session: Session) -> None:
        events.append("bill")
        prices.append(price)

    async with run(app) as stage:
        await deliver(stage, orders, 2)

    assert prices == [42]
    assert events == ["count", "counted", "bill"]


def test_a_call_cannot_depend_on_the_session(app: Reliamq, web: Attachment, orders: Topic[Placed]) -> None:
    @web.inject
    async def call(session: Session) -> None: ...

    async def bill(placed: Placed, session: AsyncSession) -> None: ...

    with pytest.raises(HandlerSignatureError, match="none is open during the call"):
        app.handler(orders, group="billing", effects="transaction", call=call)(bill)
