"""State that was written by older or newer code."""

from __future__ import annotations

import json
from collections.abc import Callable
from datetime import timedelta
from decimal import Decimal
from typing import Any

import pytest
from pydantic import BaseModel, ConfigDict, Field, SecretStr, computed_field

from reliamq import Reliamq, ReliamqError, Saga, SagaContext, Settings
from reliamq.sagas.state import StateCodec
from reliamq.settings import WorkerSettings
from reliamq.testing import Stage, run
from tests.core.sagas.notebook import Add, Begin, Notebook, replay_all, rows

pytestmark = pytest.mark.anyio


class Line(BaseModel):
    model_config = ConfigDict(extra="forbid")

    sku: str


class Address(BaseModel):
    city: str


class Basket(BaseModel):
    cents: int = 0
    lines: list[Line] = []
    addresses: list[Address] = []
    coupon: str | None = None


class Service:
    """An application whose instance "a" has the state that another release has written."""

    def __init__(self, version: int) -> None:
        worker = WorkerSettings(unknown_patience=timedelta(seconds=6))
        self.app = Reliamq(Settings(broker="memory://versions", worker=worker))
        self.inputs = self.app.topic("inputs", Begin, Add, key=lambda message: str(message.id))
        self.saga = Saga("basket", Basket, version=version)

        @self.saga.start(self.inputs, id=lambda message: message.id)
        def begin(message: Begin, saga: SagaContext) -> Basket:
            return Basket()

        @self.saga.on(self.inputs, id=lambda message: message.id)
        def add(message: Add, state: Basket, saga: SagaContext) -> None:
            state.cents += 1

        self.app.include_saga(self.saga)

    async def add_to(self, stage: Stage, state: object, version: int) -> None:
        await stage.publish(self.inputs, Begin())
        await stage.settled()
        await self.write(state, version)
        await stage.publish(self.inputs, Add())
        await stage.settled()

    async def write(self, state: object, version: int) -> None:
        statement = "UPDATE reliamq_saga SET state = :state, version = :version"
        await rows(self.app, statement, state=json.dumps(state), version=version)

    async def stored(self) -> tuple[Any, int]:
        ((state, version),) = await rows(self.app, "SELECT state, version FROM reliamq_saga")
        return json.loads(state), version


@pytest.mark.full
@pytest.mark.parametrize(
    ("state", "version"),
    [
        ({"euros": 5}, 1),
        ({"amount": 500}, 2),
        ({"cents": 500}, 4),
    ],
)
async def test_old_state_passes_through_the_later_upcasts_in_order(state: object, version: int) -> None:
    service = Service(version=4)
    service.saga.upcast(3)(lambda old: {"cents": old["amount"]})
    service.saga.upcast(1)(lambda old: {"amount": old["euros"] * 100})

    async with run(service.app) as stage:
        await service.add_to(stage, state, version)

        assert await service.stored() == (Basket(cents=501).model_dump(), 4)


@pytest.mark.full
@pytest.mark.parametrize(
    ("upcast", "reason"),
    [
        (lambda old: old, "it has a field 'euros' that Basket lacks; rename or delete the field in an upcast"),
        (lambda old: {"cents": "many"}, "field 'cents'"),
        (lambda old: old["pounds"], "the upcast of version 1 failed: KeyError"),
        (lambda old: None, "it must return a dict"),
    ],
)
async def test_unreadable_state_is_a_dead_letter_that_can_be_replayed(upcast: Any, reason: str) -> None:
    service = Service(version=2)
    current: list[Callable[[Any], Any]] = [upcast]
    service.saga.upcast(1)(lambda old: current[0](old))

    async with run(service.app) as stage:
        await service.add_to(stage, {"euros": 5}, 1)
        (dead,) = stage.dead_letters
        assert reason in dead.reason
        assert await service.stored() == ({"euros": 5}, 1)

        current[0] = lambda old: {"cents": old["euros"] * 100}
        await replay_all(stage)
        assert await service.stored() == (Basket(cents=501).model_dump(), 2)


@pytest.mark.parametrize(
    ("state", "version", "reason"),
    [
        pytest.param({"cents": 5}, 2, "it has version 2, but this code has version 1", marks=pytest.mark.full),
        pytest.param({"gift": True}, 1, "field 'gift'", marks=pytest.mark.full),
        ({"addresses": [{"city": "Oslo", "floor": 2}]}, 1, "field 'addresses.floor'"),
        pytest.param({"lines": [{"sku": "x", "count": 2}]}, 1, "field 'lines.0.count'", marks=pytest.mark.full),
    ],
)
async def test_older_code_never_overwrites_newer_state(state: object, version: int, reason: str) -> None:
    """G5."""
    service = Service(version=1)

    async with run(service.app) as stage:
        await service.add_to(stage, state, version)
        await stage.advance(seconds=5)
        assert (len(stage.dead_letters), stage.retried) == (0, [])

        await stage.advance()
        (dead,) = stage.dead_letters
        assert reason in dead.reason
        assert await service.stored() == (state, version)


@pytest.mark.full
async def test_a_message_for_newer_state_keeps_the_order_of_its_key() -> None:
    notebook = Notebook()

    async with run(notebook.app) as stage:
        await notebook.feed(stage, Begin())
        await rows(notebook.app, "UPDATE reliamq_saga SET version = 2")
        await notebook.feed(stage, Add(note="first"))
        with pytest.raises(ReliamqError, match="id 'a': the state of version 2 cannot be read"):
            await notebook.saga.load("a")

        await rows(notebook.app, "UPDATE reliamq_saga SET version = 1")  # as if a newer worker had taken over
        await notebook.feed(stage, Add(note="second"))
        await stage.advance()
        assert await notebook.notes() == ["begin", "first", "second"]


@pytest.mark.full
async def test_a_timeout_that_cannot_be_read_is_a_dead_letter_and_stays_pending() -> None:
    notebook = Notebook()

    async with run(notebook.app) as stage:
        await notebook.feed(stage, Begin(remind_in=1))
        await rows(notebook.app, "UPDATE reliamq_saga SET timeouts = replace(timeouts, 'note', 'text')")
        await stage.advance()
        assert "timeout Reminder cannot be read: field 'note'" in stage.dead_letters[0].reason

        await rows(notebook.app, "UPDATE reliamq_saga SET timeouts = replace(timeouts, 'text', 'note')")
        await replay_all(stage)
        assert await notebook.notes() == ["begin", "reminder begin"]


class Rich(BaseModel):
    price: Decimal = Field(alias="Price")
    tags: set[str]
    by_number: dict[int, Address]
    either: Line | Address
    anything: Any = None
    ratio: float = 1.0
    token: SecretStr | None = None

    @computed_field  # type: ignore[prop-decorator]
    @property
    def doubled(self) -> Decimal:
        return 2 * self.price


def rich(**changes: Any) -> Rich:
    oslo = Address(city="Oslo")
    price = Decimal("0.10000000000000000000001")
    return Rich(Price=price, tags=set("abcdef"), by_number={1: oslo}, either=oslo, **changes)


def test_aliases_sets_unions_and_computed_fields_are_not_mistaken_for_unknown_fields() -> None:
    codec = StateCodec(Rich, 1)
    state = rich(anything={"a": [{"b": 1}]})

    assert codec.load_for_update(codec.dump(state), 1) == state


@pytest.mark.parametrize("changes", [{"ratio": float("nan")}, {"token": "secret"}])
def test_state_that_json_would_lose_is_refused(changes: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(changes))):
        StateCodec(Rich, 1).dump(rich(**changes))
