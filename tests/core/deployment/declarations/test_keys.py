"""A changed key is reported, at run time and by the comparison of AsyncAPI documents."""

from __future__ import annotations

import json
import operator
import uuid
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps
from typing import Any

import anyio
import msgspec
import pytest
from pydantic import BaseModel, Field

from reliamq import Batch, Reliamq, message
from reliamq.asyncapi import breaking_changes, changes, document_of
from tests.core.deployment.declarations.support import Order, Version, events
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

NewApp = Callable[..., Reliamq]
by_account = operator.attrgetter("account")
by_number = operator.attrgetter("number")
region = ContextVar("region", default="")


@dataclass(frozen=True, slots=True)
class Customer:
    id: uuid.UUID
    region: str | None
    tags: list[str]


class Visit(msgspec.Struct):
    customer: Customer


@message(type="Order")
class RefactoredOrder(BaseModel):
    note: str = ""
    owner: str = Field(alias="account")
    number: int


def document(key: Any, model: type = Order) -> dict[str, Any]:
    app = Reliamq()
    app.topic("orders", model, key=key)
    return json.loads(json.dumps(document_of(app, title="shop")))


async def test_a_backlog_with_the_former_key_is_reported(new_app: NewApp) -> None:
    old = Version(new_app(), Order, [])
    new = Version(new_app(), Order, [], key=by_number)
    async with old.app:
        await old.publish(events(Order))
    await anyio.sleep(60)

    async with new.working():
        await eventually(new.is_drained)
        await anyio.sleep(10)

        assert await new.findings("has received messages with another key")


@pytest.mark.full
async def test_a_running_publisher_with_another_key_is_reported_before_the_deploy(new_app: NewApp) -> None:
    old = Version(new_app(), Order, [])
    new = Version(new_app(), Order, [], key=by_number)

    async with old.app:
        await old.publish(events(Order, 1))
        await anyio.sleep(2)
        assert await new.findings("a function of 'number' here")

    await anyio.sleep(30)
    assert not await new.findings("the key")


@pytest.mark.full
@pytest.mark.parametrize(
    "key", [lambda event: f"{event.account}".encode(), None, lambda _: uuid.uuid4(), lambda _: 1 / 0]
)
@pytest.mark.parametrize("tenant", [None, "acme"])
async def test_an_equal_absent_random_or_failing_key_is_not_reported(new_app: NewApp, key: Any, tenant: Any) -> None:
    handled: list[Any] = []
    publisher = Version(new_app(), Order, [])
    consumer = Version(new_app(), Order, handled, key=key)

    async with publisher.app, consumer.working():
        await publisher.topic.publish(Order(number=1, account="a"), tenant=tenant)
        await anyio.sleep(15)

        assert handled
        assert not await publisher.findings("the key")
        assert not await consumer.findings("the key")


@pytest.mark.parametrize(
    ("model", "old", "new", "text"),
    [
        (Order, by_account, by_number, "from a function of 'account' to a function of 'number'"),
        (Order, by_account, None, "to no key"),
        (Order, by_account, lambda order: order.account.lower(), "is computed differently"),
        (Visit, lambda visit: visit.customer.id, lambda visit: visit.customer.region, "is computed differently"),
    ],
)
def test_a_changed_key_is_a_breaking_change(model: type, old: Any, new: Any, text: str) -> None:
    assert text in " ".join(breaking_changes(document(old, model), document(new, model)))


def test_a_refactored_or_added_key_is_no_breaking_change() -> None:
    refactored = document(lambda order: order.owner, RefactoredOrder)

    assert not breaking_changes(document(by_number), document(lambda order: str(order.number)))
    assert not breaking_changes(document(None), document(by_number))
    assert not breaking_changes(document(by_account), refactored)
    assert not changes.uncompared_keys(document(by_account), refactored)


def test_a_key_without_a_sample_is_listed_as_not_compared() -> None:
    by_tag = document(lambda customer: customer.tags[0], Customer)
    released = document(by_account)
    del released["channels"]["orders"]["x-reliamq-keys"]

    assert changes.uncompared_keys(by_tag, by_tag) == ["orders"]
    assert changes.uncompared_keys(released, document(by_number)) == ["orders"]
    assert not breaking_changes(released, document(by_number))


class Parcel(BaseModel):
    depot: str

    @property
    def route(self) -> str:
        return f"to {region.get()}"


@pytest.mark.full
@pytest.mark.parametrize(
    "key",
    [
        lambda _: f"in {region.get()}",
        lambda parcel: f"{region.get()}{parcel.depot}",
        lambda parcel: region.get() or parcel.depot,
        operator.attrgetter("route"),
    ],
)
async def test_a_key_that_depends_on_more_than_the_body_is_not_reported(new_app: NewApp, key: Any) -> None:
    publisher, consumer = (Version(new_app(), Parcel, [], models=[Parcel], key=key) for _ in range(2))

    async with consumer.working():
        token = region.set("north")
        async with publisher.app:
            await publisher.publish([Parcel(depot="harbour")])
            region.reset(token)
            await anyio.sleep(15)

            assert not await consumer.findings("the key")


async def test_a_key_function_runs_only_once_for_each_published_message(new_app: NewApp) -> None:
    calls: list[Order] = []
    handled: list[Order] = []

    def look_up(order: Order) -> str:
        calls.append(order)
        return order.account

    publisher = Version(new_app(), Order, [], key=look_up)
    consumer = Version(new_app(), Order, handled, key=look_up)

    async with publisher.app, consumer.working():
        await publisher.publish(events(Order, 3))
        await eventually(lambda: len(handled) == 3)

        assert not await consumer.findings("the key")
        assert calls == events(Order, 3)


def look_up_account(event: Any) -> str:
    return str(vars(event)["account"])


def account_as_text(event: Any) -> str:
    """A docstring does not hide the field."""
    return str(event.account)


@pytest.mark.parametrize("consumer_key", [None, pytest.param(look_up_account, marks=pytest.mark.full)])
async def test_a_second_publisher_without_a_key_is_reported(
    new_app: NewApp, consumer_key: Any, caplog: pytest.LogCaptureFixture
) -> None:
    first = Version(new_app(), Order, [], key=look_up_account)
    second = Version(new_app(), Order, [], key=None)
    consumer = Version(new_app(), Order, [], key=consumer_key)

    async with first.app, second.app, consumer.working():
        await first.publish(events(Order, 1))
        await second.publish(events(Order, 1))
        await anyio.sleep(20)

        assert "the key is different between processes" in caplog.text
        for process in (first, second, consumer):
            assert await process.findings("publishes it without key=")


@pytest.mark.full
@pytest.mark.parametrize(
    "key",
    [
        by_account,
        account_as_text,
        lambda event: event.account,
        lambda event: f"{event.account}/{event.number}",
    ],
)
@pytest.mark.parametrize(("handles", "batch", "tenant"), [(Order, None, None), (list[Order], Batch(size=5), "acme")])
async def test_one_message_without_a_key_is_reported_after_its_publisher_has_stopped(
    new_app: NewApp, key: Any, handles: Any, batch: Batch | None, tenant: str | None
) -> None:
    script = Version(new_app(), Order, [], key=None)
    consumer = Version(new_app(), handles, [], key=key, batch=batch)
    async with consumer.app:
        await consumer.publish(events(Order))
    await anyio.sleep(60)
    async with script.app:
        await script.topic.publish(Order(number=1, account="a"), tenant=tenant)
    await anyio.sleep(60)

    async with consumer.working():
        await anyio.sleep(15)

        assert await consumer.findings("has received messages with another key")


SAME_LINE = (lambda event: event.account, lambda event: event.number)


@pytest.mark.full
@pytest.mark.parametrize(
    "key",
    [
        None,
        lambda event: event.account if event.number % 2 else None,
        lambda event: event.account if event.number % 2 else event.number,
        wraps(account_as_text)(lambda event: event.number),
        eval("lambda event: event.number"),  # noqa: S307  # a function without source code
        *SAME_LINE,
    ],
)
async def test_processes_with_the_same_key_are_not_reported(new_app: NewApp, key: Any) -> None:
    publisher = Version(new_app(), Order, [], key=key)
    consumer = Version(new_app(), Order, [], key=key)

    async with publisher.app, consumer.working():
        await publisher.publish([*events(Order), Order(number=1, account="")])
        await anyio.sleep(20)

        assert not await consumer.findings("the key")
