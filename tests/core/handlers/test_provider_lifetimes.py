"""A provider whose lifetime or cleanup differs from what its signature suggests is reported at startup."""

from __future__ import annotations

import re
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from functools import partial, wraps
from typing import TYPE_CHECKING, Annotated, Any

import anyio
import asyncpg
import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import Backoff, ConfigurationError, Delivery, Reliamq, Settings, Tenant
from reliamq.testing import run
from tests.core.sessions.conftest import Item
from tests.support.timeouts import TIMEOUT_SECONDS

if TYPE_CHECKING:
    import requests
    from sqlalchemy import orm

pytestmark = pytest.mark.anyio
AT_SHUTDOWN = "exit code would run only at shutdown"
OUTSIDE = "outside the handler's transaction"


class Order(BaseModel):
    number: int


@dataclass
class Work:
    session: AsyncSession | None = None
    pending: list[Item] = field(default_factory=list, init=False)


@dataclass
class Service:
    work: Work


@dataclass
class Audit:
    delivery: Delivery


class Client(Work, AbstractContextManager):
    def __init__(self) -> None: ...
    def __exit__(self, *exc_info: object) -> None: ...


@asynccontextmanager
async def optional_session(session: AsyncSession | None = None) -> AsyncIterator[Work]:
    yield Work(session)


def exiting(annotation: object) -> Any:
    """Return a provider with exit code, and one parameter that has a default."""

    def provide(value=None):
        yield Work()

    provide.__annotations__ = {"value": annotation}
    return contextmanager(provide)


@asynccontextmanager
async def required_session(session: AsyncSession) -> AsyncIterator[Work]:
    yield Work(session)


@wraps(required_session)
def injected() -> Any:
    return required_session(None)


def bare_generator() -> Iterator[Work]:
    yield Work()


def per_attempt(order: Order, session: AsyncSession | None = None) -> Work:
    return Work(session)


def with_filled_default(order: Order, session: AsyncSession = None) -> Work:
    assert session is not None
    return Work(session)


def with_connection(order: Order, connection: asyncpg.Connection = None) -> Work:
    return Work()


def with_http_session(session: requests.Session | None = None) -> Work:
    return Work()


@contextmanager
def with_unresolved_session(session: orm.Session | None = None) -> Iterator[Work]:
    yield Work()


async def handle(order: Order, work: Work) -> None: ...
async def handle_without(order: Order) -> None: ...


async def use(work: Work) -> None:
    work.pending.append(Item())


async def write(order: Order, work: Work) -> None:
    await use(work)


def write_sync(order: Order, work: Work) -> None:
    work.pending.append(Item())


async def write_batch(orders: list[Order], work: Work) -> None:
    await use(work)


async def write_nested(order: Order, service: Service) -> None:
    await use(service.work)


def app_with(provider: Any, handler: Any = handle, **options: Any) -> Reliamq:
    app = Reliamq(Settings(broker=f"memory://{uuid.uuid4().hex}"))
    app.provide(Work, provider)
    app.provide(Service, Service)
    app.provide(Audit, Audit)
    app.handler(app.topic("orders", Order), group="books", **{"effects": "transaction", **options})(handler)
    return app


async def deliver(app: Reliamq) -> None:
    async with run(app) as stage:
        await stage.publish(app.topics["orders"], Order(number=1))
        await stage.settled()
        assert not stage.dead_letters


async def failure_of(provider: Any, handler: Any = write, **options: Any) -> str:
    app = app_with(provider, handler, retry=Backoff(attempts=1), **options)
    async with run(app) as stage:
        await stage.publish(app.topics["orders"], Order(number=1))
        await stage.settled()
        (record,) = stage.dead_letters
        return record.reason


@pytest.mark.parametrize(
    ("provider", "problem"),
    [
        (optional_session, f"'session' never gets the AsyncSession .*{AT_SHUTDOWN}.* without a default"),
        (partial(optional_session), AT_SHUTDOWN),
        (injected, AT_SHUTDOWN),
        (with_unresolved_session, AT_SHUTDOWN),
        (exiting(Annotated[Session, "a marker"]), AT_SHUTDOWN),
        (exiting(list[Delivery] | None), AT_SHUTDOWN),
        (exiting(Order | None), AT_SHUTDOWN),
        (exiting(Audit | None), AT_SHUTDOWN),
    ],
)
async def test_a_provider_whose_exit_code_would_miss_its_message_is_refused(provider: Any, problem: str) -> None:
    assert re.search(problem, await failure_of(provider))


async def test_a_generator_without_a_decorator_is_refused() -> None:
    with pytest.raises(ConfigurationError, match=r"decorate it with @contextlib\.contextmanager"):
        await deliver(app_with(bare_generator))


@pytest.mark.parametrize(
    ("handler", "options"),
    [
        (write, {"effects": "lease"}),
        (write_sync, {}),
        (write_batch, {}),
        (write_nested, {}),
        (handle_without, {"call": use}),
    ],
)
async def test_the_providers_of_every_kind_of_handler_are_checked(handler: Any, options: dict[str, Any]) -> None:
    assert AT_SHUTDOWN in await failure_of(optional_session, handler, **options)


async def test_the_providers_of_a_schedule_are_checked() -> None:
    app = app_with(exiting(asyncpg.Connection | None), handle_without)
    app.every("0 * * * *")(use)

    with pytest.raises(ConfigurationError, match=AT_SHUTDOWN):
        await deliver(app)


async def test_a_worker_refuses_to_start_if_it_could_not_observe_the_writes() -> None:
    async with app_with(exiting(asyncpg.Connection | None), effects="repeatable") as app:
        with pytest.raises(ConfigurationError, match=AT_SHUTDOWN), anyio.fail_after(TIMEOUT_SECONDS):
            await app.run_worker(anyio.Event())


@pytest.mark.parametrize(
    ("provider", "effects", "warning"),
    [
        (Work, "repeatable", "is called once for each worker"),
        (per_attempt, "repeatable", "has a default for its parameter 'session'"),
        (with_http_session, "transaction", "is called once for each worker"),
        (Client, "transaction", "is a context manager class"),
    ],
)
async def test_a_provider_that_may_be_intended_causes_a_warning(
    provider: Any, effects: str, warning: str, caplog: pytest.LogCaptureFixture
) -> None:
    await deliver(app_with(provider, effects=effects))

    assert f"the provider of Work {warning}" in caplog.text


@pytest.mark.parametrize(
    ("provider", "risk"),
    [
        (Work, OUTSIDE),
        (per_attempt, OUTSIDE),
        (with_connection, OUTSIDE),
        (optional_session, AT_SHUTDOWN),
        (exiting(Tenant | None), AT_SHUTDOWN),
    ],
)
async def test_a_reader_or_a_shared_client_starts_as_in_0_3_with_a_warning(
    provider: Any, risk: str, caplog: pytest.LogCaptureFixture
) -> None:
    await deliver(app_with(provider))

    assert risk in caplog.text


@pytest.mark.parametrize(
    "provider",
    [required_session, with_filled_default, lambda: optional_session(None), partial(Work, session=None), exiting(int)],
)
async def test_an_unambiguous_provider_is_not_reported(provider: Any, caplog: pytest.LogCaptureFixture) -> None:
    await deliver(app_with(provider))

    assert "the provider of" not in caplog.text
