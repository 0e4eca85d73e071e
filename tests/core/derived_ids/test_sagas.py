"""The ids of a saga's messages, if its steps run again in another order."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import permutations
from uuid import uuid4

import msgspec
import pytest
from pydantic import BaseModel
from sqlalchemy import text

from reliamq import Delivery, Reliamq, Saga, SagaContext
from reliamq.testing import run
from tests.support.databases import MYSQL, database_url
from tests.support.tiers import full

pytestmark = pytest.mark.anyio


class Placed(BaseModel):
    order: str = "a"
    address: str = "1 Main Street"


class Progress(BaseModel):
    order: str = "a"
    step: str


class Overdue(BaseModel):
    pass


class State(BaseModel):
    address: str
    reference: str
    cents: int = 500
    steps: list[str] = []


class Command(BaseModel):
    order: str
    name: str = ""
    cents: int = 0
    details: list[str] = []
    at: datetime | None = None


@dataclass
class DataclassCommand:
    order: str
    name: str = ""
    cents: int = 0
    details: list[str] = field(default_factory=list)
    at: datetime | None = None
    carrier: str = "post"


class StructCommand(msgspec.Struct, array_like=True, tag=True):
    order: str
    name: str = ""
    cents: int = 0
    details: list[str] = msgspec.field(default_factory=list)
    at: datetime | None = None
    carrier: str = "post"


class Checkout:
    """A saga whose steps send what `decide` returns."""

    def __init__(self, decide, database=None, model=Command):
        self.app = Reliamq()
        self.events = self.app.topic("events", Placed, Progress)
        self.start = self.events.message(Placed())
        self._database = database
        self._received = []
        commands = self.app.topic("commands", model)
        checkout = Saga("checkout", State)

        @checkout.start(self.events, id=lambda event: event.order)
        def place(event: Placed, saga: SagaContext) -> State:
            saga.send(commands, model(order=saga.id, name="charge", details=[str(uuid4())]))
            saga.set_timeout(Overdue(), timedelta(minutes=5))
            return State(address=event.address, reference=str(uuid4()))

        @checkout.on(self.events, id=lambda event: event.order)
        def advance(event: Progress, state: State, saga: SagaContext) -> None:
            state.steps.append(event.step)
            if (fields := decide(event, state)) is not None:
                saga.send(commands, model(order=saga.id, **fields))

        @checkout.timeout
        def remind(timeout: Overdue, state: State, saga: SagaContext) -> None:
            saga.send(commands, model(order=saga.id, name="remind"))

        async def receive(command: Command, delivery: Delivery) -> None:
            self._received.append((delivery.message.id, command.name))

        receive.__annotations__["command"] = model
        self.app.handler(commands, group="warehouse", effects="repeatable")(receive)
        self.app.include_saga(checkout)

    async def handle(self, messages):
        """Run an instance from empty tables, and return the names of its commands by id."""
        self._received = []
        async with run(self.app, database=self._database) as stage:
            async with self.app.transaction() as session:
                for table in ("processed", "saga", "saga_step"):
                    await session.execute(text(f"DELETE FROM reliamq_{table}"))

            for message in (self.start, *messages):
                await self.app.publish(message)
                await stage.settled()
            await stage.advance(minutes=6)
        return dict(self._received)


def join(event, state):
    if len(state.steps) < 2:
        return None
    return {"name": state.address, "cents": state.cents, "details": state.steps, "at": datetime.now(UTC)}


DECISIONS = {
    "the last message sends": (join, 1),
    "each sends its own data": (lambda event, state: {"name": event.step}, 2),
    "each sends new data": (lambda event, state: {"name": event.step.upper(), "details": [uuid4().hex[:6]]}, 2),
    "each sends generated state": (lambda event, state: {"name": event.step, "details": [state.reference]}, 2),
    "each sends the same": (lambda event, state: {}, 2),
}


async def check_every_order(checkout, commands):
    messages = [checkout.events.message(Progress(step=step)) for step in ("paid", "reserved")]

    first, second = [await checkout.handle(order) for order in permutations(messages)]

    assert len(first) == commands + 2  # those of the start and of the timeout
    assert second == first


@pytest.mark.full
@pytest.mark.parametrize("case", DECISIONS)
async def test_each_message_keeps_its_id_in_another_order(case):
    decide, commands = DECISIONS[case]
    await check_every_order(Checkout(decide), commands)


@pytest.mark.full
@pytest.mark.parametrize("model", [DataclassCommand, StructCommand])
async def test_a_dataclass_or_a_struct_keeps_its_id_in_another_order(model):
    await check_every_order(Checkout(join, model=model), 1)


@pytest.mark.parametrize("kind", [*full("psycopg"), MYSQL])
async def test_a_join_keeps_its_id_on_a_database_server(kind, request, tmp_path):
    await check_every_order(Checkout(join, database_url(request, kind, tmp_path)), 1)


@pytest.mark.full
async def test_a_message_keeps_its_id_if_its_cause_returns_with_another_serial_number():
    checkout = Checkout(lambda event, state: {"details": [event.step]})
    cause_id = "019b7a6e-5c00-8000-8000-000000000000"  # from a handler that the restore has undone too

    first = await checkout.handle([checkout.events.message(Progress(step="invoice-57"), id=cause_id)])

    assert await checkout.handle([checkout.events.message(Progress(step="invoice-90"), id=cause_id)]) == first


@pytest.mark.parametrize("start_id", [None, "order-41"])
async def test_a_new_instance_with_the_id_of_a_former_one_sends_new_messages(start_id):
    checkout = Checkout(lambda event, state: {})
    checkout.start = checkout.events.message(Placed(), id=start_id)
    first = await checkout.handle([checkout.events.message(Progress(step="paid"))])

    checkout.start = checkout.events.message(Placed(address="2 Side Street"), id=start_id)
    second = await checkout.handle([checkout.events.message(Progress(step="paid"))])

    assert len(first | second) == 6


@pytest.mark.full
async def test_a_repeated_step_sets_a_timeout_that_is_not_a_duplicate_of_the_lost_one():
    checkout = Checkout(join)
    ids = []

    for _ in range(2):
        async with run(checkout.app) as stage:
            await checkout.app.publish(checkout.start)
            await stage.settled()
            ids += [message.id for message in stage.outbox]

    assert len(set(ids)) == len(ids) == 2


@pytest.mark.full
async def test_the_derivation_from_an_instance_never_changes():
    checkout = Checkout(lambda event, state: {"name": event.step})
    checkout.start = checkout.events.message(Placed(), id="019b7a6e-5c00-7000-8000-000000000000")

    assert await checkout.handle([checkout.events.message(Progress(step="paid"))]) == {
        "019b7a6e-5c00-824f-82d6-4a50875dd997": "charge",
        "019b7a6e-5c00-8a66-9b6f-58a7da3067f0": "paid",
        "019b7a6e-5c00-811a-a6ae-057430f14d99": "remind",
    }
