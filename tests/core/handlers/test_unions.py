"""A handler can take a union of its topic's models."""

import uuid
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Any, Union

import msgspec
import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, Batch, IdempotencyKey, RateLimit, Reliamq, Router, Settings, Topic, outbox
from reliamq.asyncapi import document_of
from reliamq.spi import DeadLetterRecord, DuplicateHandler, HandlerSignatureError
from reliamq.testing import run
from tests.support.outbox import running
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


class Placed(BaseModel):
    number: int


class Paid(BaseModel):
    number: int


class Shipped(BaseModel):
    number: int


type Event = Annotated[Placed | Paid, "event"]
type Events = list[Event]
EVENTS = [Placed(number=1), Paid(number=2), Placed(number=3), Paid(number=4)]


def create_app(folder: Path | None = None) -> tuple[Reliamq, Topic[Any]]:
    database = None if folder is None else f"sqlite:///{folder}/orders.db"
    app = Reliamq(Settings(broker=f"memory://{uuid.uuid4().hex}", database=database))
    return app, app.topic("orders", Placed, Paid, Shipped, key=lambda _: "one key")


def collector(hint: Any, received: list[Any]) -> Any:
    async def collect(event: hint) -> None:
        received.extend(event if isinstance(event, list) else [event])

    return collect


@pytest.mark.full
@pytest.mark.parametrize(
    "hint",
    [Placed | Paid, Union[Paid, Placed], "Placed | Paid", Annotated[Placed, 1] | Paid, Event, Event | Paid, Events],  # noqa: UP007
)
async def test_a_union_receives_its_members_and_skips_other_types(hint: Any) -> None:
    app, orders = create_app()
    received: list[Any] = []
    router = Router(group="books")
    router.handler(orders, effects="repeatable")(collector(hint, received))
    app.include_router(router)

    async with run(app) as stage:
        for event in (Shipped(number=0), *EVENTS):
            await stage.publish(orders, event)
        await stage.settled()

    assert received == EVENTS


async def test_a_union_can_mix_dataclasses_structs_and_pydantic_models() -> None:
    @dataclass
    class Opened:
        number: int

    class Closed(msgspec.Struct):
        number: int

    app = Reliamq()
    accounts = app.topic("accounts", Opened, Paid, Closed, key=lambda event: event.number)
    events = [Opened(1), Paid(number=1), Closed(1)]
    received: list[Any] = []
    app.handler(accounts, group="books", effects="repeatable")(collector(list[Opened | Paid | Closed], received))

    async with run(app) as stage:
        for event in events:
            await stage.publish(accounts, event)
        await stage.settled()

    assert received == events
    assert len(document_of(app, title="Bank")["operations"]["receive.accounts.by.books"]["messages"]) == 3


async def test_a_batch_mixes_types_in_order_and_does_not_overtake_another_handler(tmp_path: Path) -> None:
    app, orders = create_app(tmp_path)
    calls: list[Any] = []
    app.handler(orders, group="books", effects="repeatable")(collector(Shipped, calls))

    @app.handler(orders, group="books", effects="transaction", batch=Batch(size=4, within=timedelta(seconds=20)))
    async def book(events: list[Placed | Paid], session: AsyncSession) -> None:
        calls.append(events)

    async with app:
        for event in (*EVENTS[:2], Shipped(number=0), *EVENTS):
            await orders.publish(event)
        async with running(app.run_worker):
            await eventually(lambda: len(calls) >= 3)

    assert calls == [EVENTS[:2], Shipped(number=0), EVENTS]
    types = await sql(str(app.settings.database), "SELECT message_type FROM reliamq_processed ORDER BY 1")
    assert types == ["Paid"] * 3 + ["Placed"] * 3


@pytest.mark.full
async def test_a_call_takes_the_union_and_a_dead_letter_keeps_its_type() -> None:
    app, orders = create_app()
    stored: list[str] = []
    dead: list[DeadLetterRecord] = []
    app.on_dead_letter(lambda record: dead.append(record))

    def describe(event: Placed | Paid | Shipped) -> str:
        return f"{type(event).__name__} {2 // event.number}"

    @app.handler(orders, group="books", effects="transaction", call=describe, retry=Backoff(attempts=1))
    async def store(event: Event, description: str, session: AsyncSession) -> None:
        stored.append(description)

    async with run(app, deliver_twice=True) as stage:
        for event in (*EVENTS[:2], Placed(number=0)):
            await stage.publish(orders, event)
        await stage.settled()

    assert stored == ["Placed 2", "Paid 1"]
    assert [(record.message.type, record.handler.rpartition(".")[2]) for record in dead] == [("Placed", "store")]


async def test_the_members_share_one_rate_limit() -> None:
    app, orders = create_app()
    received: list[Any] = []
    rate = RateLimit(1, per=timedelta(hours=1))
    app.handler(orders, group="books", effects="repeatable", rate=rate)(collector(Event, received))

    async with run(app) as stage:
        for event in EVENTS[:2]:
            await stage.publish(orders, event)
        await stage.settled()
        assert received == EVENTS[:1]

        await stage.advance()
        assert received == EVENTS[:2]


async def deploy(folder: Path, *hints: Any) -> tuple[list[Any], list[str]]:
    """Deliver the same two messages, and return the keys and follow-up ids of each call, and the recorded types."""
    folder.mkdir(exist_ok=True)
    app, orders = create_app(folder)
    calls: list[Any] = []
    last: list[Any] = []
    app.handler(orders, group="books", effects="repeatable")(collector(Shipped, last))

    for hint in hints:

        @app.handler(orders, group="books", effects="transaction")
        async def book(event: hint, key: IdempotencyKey, session: AsyncSession) -> None:
            calls.append((key, outbox.add(session, orders, Shipped(number=event.number))))

    async with app, running(app.run_worker):
        for event in (*EVENTS[:2], Shipped(number=0)):
            await orders.publish(event, id="order-1")
        await eventually(lambda: last)

    query = "SELECT message_type || ' ' || evidence FROM reliamq_history_group ORDER BY 1"
    return calls, await sql(str(app.settings.database), query)


@pytest.mark.full
@pytest.mark.usefixtures("_unhurried_history")
async def test_merging_two_handlers_keeps_deduplication_keys_and_history(tmp_path: Path) -> None:
    calls, types = await deploy(tmp_path / "upgraded", Placed, Paid)

    assert len(set(calls)) == 2
    assert {"Placed", "Paid"} < {row.partition(" ")[0] for row in types}
    assert await deploy(tmp_path / "upgraded", Placed | Paid) == ([], types)
    assert await deploy(tmp_path / "new", Placed | Paid) == (calls, types)


def test_asyncapi_lists_the_members() -> None:
    app, orders = create_app()
    app.handler(orders, group="books", effects="repeatable")(collector(Event, []))

    messages = document_of(app, title="Shop")["operations"]["receive.orders.by.books"]["messages"]

    assert [message["$ref"].rpartition("/")[2] for message in messages] == ["Paid", "Placed"]


@pytest.mark.parametrize(("first", "second"), [(Placed, Event), (Event, Placed), (Placed | Shipped, Events)])
def test_an_overlap_within_a_group_is_refused_and_registers_nothing(first: Any, second: Any) -> None:
    app, orders = create_app()
    app.handler(orders, group="books", effects="repeatable")(collector(first, []))
    before = app.handlers

    with pytest.raises(DuplicateHandler, match="type 'Placed' is handled by"):
        app.handler(orders, group="books", effects="repeatable")(collector(second, []))
    assert app.handlers == before


@pytest.mark.parametrize(
    ("hint", "problem"),
    [
        (Placed | int, r"includes int, which is not a model of topic 'orders' \(Placed, Paid, Shipped\)"),
        (list[Placed | None], "includes None"),
        (Placed | list[Paid], r"includes list\[Paid\]"),
        (list[Placed] | list[Paid], "which is neither the topic's model"),
    ],
)
def test_a_member_that_is_not_a_model_is_refused(hint: Any, problem: str) -> None:
    app, orders = create_app()

    with pytest.raises(HandlerSignatureError, match=problem):
        app.handler(orders, group="books", effects="repeatable")(collector(hint, []))


def test_a_call_that_takes_only_one_member_is_refused() -> None:
    app, orders = create_app()

    with pytest.raises(HandlerSignatureError, match=r"takes Paid, but its handler takes Paid \| Placed"):
        app.handler(orders, group="books", effects="transaction", call=collector(Paid, []))(collector(Event, []))


def test_a_union_with_a_default_is_left_to_the_function() -> None:
    app, orders = create_app()

    @app.handler(orders, group="books", effects="repeatable")
    async def book(event: Placed, previous: Paid | None = None) -> None: ...

    assert [handler.model for handler in app.handlers] == [Placed]


def test_two_models_of_one_message_type_are_refused() -> None:
    class Full(BaseModel):
        __message_type__ = "order"

    class Summary(BaseModel):
        __message_type__ = "order"

    app = Reliamq()
    orders = app.topic("orders", Full, Summary)

    with pytest.raises(HandlerSignatureError, match="Full and Summary, which share the type 'order'"):
        app.handler(orders, group="books", effects="repeatable")(collector(Full | Summary, []))
