"""Opening and closing an application."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, NoReturn, Self

import anyio
import pytest

from reliamq import BrokerUnavailable, ConfigurationError, DurabilityError, Reliamq, ReliamqError, Unconfirmed
from reliamq.settings import PublisherSettings, Settings
from reliamq.spi import Backend, Durability, NotPermitted, Unroutable
from tests.support.local_app import Order
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = pytest.mark.anyio


async def test_an_exception_in_the_block_propagates_unchanged(app: Reliamq) -> None:
    with pytest.raises(ValueError, match="mine"):
        async with app:
            raise ValueError("mine")


async def test_publishing_outside_the_block_explains_the_fix(app: Reliamq) -> None:
    orders = app.topic("orders", Order, groups=["g"])

    with pytest.raises(ConfigurationError, match="async with app"):
        await orders.publish(Order(number=1))


@pytest.mark.full
@pytest.mark.parametrize(
    ("deadline", "expected"),
    [
        (5, r"deadline must be a timedelta, not int 5; write timedelta\(seconds=5\)"),
        (timedelta(-1), "deadline must be greater than zero"),
    ],
)
async def test_an_invalid_deadline_is_refused(app: Reliamq, deadline: Any, expected: str) -> None:
    orders = app.topic("orders", Order, groups=["g"])

    async with app:
        with pytest.raises(ConfigurationError, match=f"topic 'orders': {expected}"):
            await orders.publish(Order(number=1), deadline=deadline)


async def test_a_topic_without_a_group_is_unroutable(app: Reliamq) -> None:
    """P3"""
    orders = app.topic("orders", Order)

    async with app:
        with pytest.raises(Unroutable, match="orders"):
            await orders.publish(Order(number=1))


@pytest.mark.full
@pytest.mark.parametrize("rounds", [2, 10])
async def test_a_thread_may_be_the_first_to_publish(app: Reliamq, rounds: int) -> None:
    """P2: the publisher must not bind itself to the thread's event loop, or the caller would hang."""
    orders = app.topic("orders", Order, groups=["g"])

    async def publish(number: int) -> None:
        await orders.publish(Order(number=number))

    for number in range(rounds):
        async with app:
            with anyio.fail_after(TIMEOUT_SECONDS):
                await asyncio.to_thread(asyncio.run, publish(number))


async def test_one_task_can_open_an_application_and_another_can_close_it(app: Reliamq) -> None:
    """As the fixtures of pytest-asyncio do."""
    orders = app.topic("orders", Order, groups=["g"])

    await asyncio.create_task(app.__aenter__())
    await orders.publish(Order(number=1))
    await asyncio.create_task(app.__aexit__(None, None, None))


async def test_an_application_is_opened_once_at_a_time(app: Reliamq) -> None:
    """Otherwise, the first block to exit would close the publisher of the other."""

    async def use() -> None:
        async with app:
            await anyio.sleep(0.01)

    outcomes = await asyncio.gather(use(), use(), return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [type(None), ConfigurationError]
    await use()


async def test_an_application_is_not_opened_while_it_closes(broker: str) -> None:
    """Otherwise, the shutdown would close the new publisher."""
    closing = anyio.Event()
    may_close = anyio.Event()

    @asynccontextmanager
    async def lifespan(_: Reliamq) -> AsyncIterator[None]:
        yield
        closing.set()
        await may_close.wait()

    app = Reliamq(Settings(broker=broker), lifespan=lifespan)
    async with anyio.create_task_group() as tasks:
        await app.__aenter__()
        tasks.start_soon(app.__aexit__, None, None, None)
        await closing.wait()
        with pytest.raises(ConfigurationError, match="open already"):
            await app.__aenter__()
        may_close.set()
    async with app:
        pass


@pytest.mark.full
async def test_a_thousand_callers_each_get_their_own_outcome(app: Reliamq) -> None:
    """P2"""
    orders = app.topic("orders", Order, groups=["g"])
    unroutable = app.topic("nowhere", Order)
    outcomes: dict[int, str] = {}

    async def publish(number: int) -> None:
        topic = unroutable if number % 3 == 0 else orders
        try:
            await topic.publish(Order(number=number))
            outcomes[number] = "confirmed"
        except Unroutable:
            outcomes[number] = "unroutable"

    async with app, anyio.create_task_group() as tasks:
        for number in range(1000):
            tasks.start_soon(publish, number)

    assert outcomes == {number: "unroutable" if number % 3 == 0 else "confirmed" for number in range(1000)}


async def test_a_broker_below_the_required_durability_is_refused(tmp_path: Path) -> None:
    """S3"""
    app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/b.db", durability=Durability.REPLICATED))
    app.topic("orders", Order, groups=["g"])

    with pytest.raises(DurabilityError, match="durability"):
        async with app:
            pass


async def test_an_unrelated_file_is_refused_and_not_modified(tmp_path: Path) -> None:
    path = tmp_path / "notes.txt"
    path.write_text("dear diary, " * 100)
    app = Reliamq(Settings(broker=f"embedded:///{path}"))
    app.topic("orders", Order, groups=["g"])

    with pytest.raises((ConfigurationError, BrokerUnavailable), match=r"notes\.txt"):
        async with app:
            pass

    assert path.read_text().startswith("dear diary")


async def test_a_cancelled_publish_does_not_affect_others(app: Reliamq) -> None:
    orders = app.topic("orders", Order, groups=["g"])
    async with app:
        with anyio.move_on_after(0):
            await orders.publish(Order(number=1))
        confirmation = await orders.publish(Order(number=2))

    assert confirmation.position is not None


async def test_a_deadline_that_passes_leaves_the_message_unconfirmed(tmp_path: Path) -> None:
    """P6"""
    app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/b.db?patience_seconds=600"))
    orders = app.topic("orders", Order, groups=["g"])
    async with app:
        await orders.publish(Order(number=0))
        external = sqlite3.connect(tmp_path / "b.db", isolation_level=None)
        external.execute("BEGIN IMMEDIATE")
        with_default_deadline = asyncio.ensure_future(orders.publish(Order(number=2)))
        await anyio.wait_all_tasks_blocked()
        try:
            with pytest.raises((Unconfirmed, ReliamqError)):
                await orders.publish(Order(number=1), deadline=timedelta(seconds=0.5))
            assert not with_default_deadline.done()
        finally:
            external.execute("ROLLBACK")
            external.close()

        await with_default_deadline
        await orders.publish(Order(number=3))


async def test_closing_logs_the_unconfirmed_ids_and_no_caller_hangs(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """P7"""
    quick = PublisherSettings(close_deadline=timedelta(seconds=0.3))
    app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/b.db", publisher=quick))
    orders = app.topic("orders", Order, groups=["g"])
    errors: list[Unconfirmed] = []
    external = sqlite3.connect(tmp_path / "b.db", isolation_level=None)

    async def publish() -> None:
        try:
            await orders.publish(Order(number=1), id="the-one")
        except Unconfirmed as error:
            errors.append(error)
            external.execute("ROLLBACK")

    with anyio.fail_after(TIMEOUT_SECONDS):
        async with anyio.create_task_group() as tasks, app:
            await orders.publish(Order(number=0))
            external.execute("BEGIN IMMEDIATE")
            tasks.start_soon(publish)
            await anyio.wait_all_tasks_blocked()
    external.close()

    assert [error.message_id for error in errors] == ["the-one"]
    assert "closed with 1 unconfirmed: the-one" in caplog.text


class WithoutReadPermission:
    """A broker whose user may do everything but consume."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)

    @asynccontextmanager
    async def subscription(self, *_: object, **__: object) -> AsyncIterator[Self]:
        yield self

    lease_seconds = 60.0
    withholds = False

    async def receive(self, *_: object, **__: object) -> NoReturn:
        raise NotPermitted("broker://b", "Read on group 'g'", "grant it")


async def test_a_worker_without_permission_to_consume_fails_immediately(tmp_path: Path) -> None:
    settings = Settings(broker=f"embedded:///{tmp_path}/b.db")
    app = Reliamq(settings, backend=WithoutReadPermission(Reliamq(settings).backend))  # type: ignore[arg-type]

    @app.handler(app.topic("orders", Order), group="g", effects="repeatable")
    async def handle(order: Order) -> None: ...

    with anyio.fail_after(TIMEOUT_SECONDS), pytest.RaisesGroup(NotPermitted, flatten_subgroups=True):
        async with app:
            await app.run_worker(anyio.Event())
