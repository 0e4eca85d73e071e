"""Handlers, middleware, lifespans and provided values are validated when they are registered."""

from __future__ import annotations

import functools
import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import Backoff, ConfigurationError, Delivery, Reliamq, Topic
from reliamq.settings import Settings
from reliamq.spi import HandlerSignatureError
from tests.support.local_app import Order, working
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
HOUR = timedelta(hours=1)


@pytest.fixture
def app() -> Reliamq:
    return Reliamq(Settings(broker=f"memory://{uuid.uuid4()}"))


@pytest.fixture
def orders(app: Reliamq) -> Topic[Order]:
    return app.topic("orders", Order)


# --- handlers: functions ----------------------------------------------------------------------------------------------


def plain_wrapper(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def wrapper(*arguments: Any, **named: Any) -> Any:
        return function(*arguments, **named)

    return wrapper


def async_wrapper(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    async def wrapper(*arguments: Any, **named: Any) -> Any:
        return await function(*arguments, **named)

    return wrapper


async def coroutine(order: Order) -> None: ...


def generator(order: Order) -> Iterator[None]:
    yield


async def async_generator(order: Order) -> AsyncIterator[None]:
    yield


@contextmanager
def managed(order: Order) -> Iterator[None]:
    yield


@pytest.mark.parametrize(
    ("function", "fault"),
    [
        (generator, "generator function"),
        (async_generator, "generator function"),
        (plain_wrapper(generator), "generator function"),
        (async_wrapper(async_generator), "generator function"),
        (managed, "generator function"),
        (plain_wrapper(coroutine), "plain function around an async def"),
        (plain_wrapper(async_wrapper(plain_wrapper(coroutine))), "plain function around an async def"),
    ],
)
def test_a_function_whose_call_does_not_run_its_body_is_refused(
    app: Reliamq, orders: Topic[Order], function: Callable[..., Any], fault: str
) -> None:
    """C1"""
    with pytest.raises(HandlerSignatureError, match=fault) as caught:
        app.handler(orders, group="g", effects="repeatable")(function)

    assert caught.value.parameter is None
    assert function.__name__ in str(caught.value)


def plain(order: Order) -> None: ...


@pytest.mark.parametrize("function", [coroutine, plain, async_wrapper(coroutine), plain_wrapper(plain)])
def test_plain_async_and_wrapped_functions_are_accepted(
    app: Reliamq, orders: Topic[Order], function: Callable[..., Any]
) -> None:
    assert app.handler(orders, group="g", effects="repeatable")(function) is function


class Recorder:
    def __call__(self, order: Order) -> None: ...

    def method(self, order: Order) -> None: ...


@pytest.mark.parametrize("value", [3, None, Recorder(), Recorder, functools.partial(plain)])
def test_a_handler_must_be_a_function(app: Reliamq, orders: Topic[Order], value: Any) -> None:
    with pytest.raises(ConfigurationError, match="a handler must be a function, not "):
        app.handler(orders, group="g", effects="repeatable")(value)


def test_a_bound_method_is_accepted_as_a_handler(app: Reliamq, orders: Topic[Order]) -> None:
    app.handler(orders, group="g", effects="repeatable")(Recorder().method)


def sync_with_async_session(order: Order, session: AsyncSession) -> None: ...
async def async_with_plain_session(order: Order, session: Session) -> None: ...
def without_message(session: Session) -> None: ...
def unresolved(order: Missing) -> None: ...  # type: ignore[name-defined]  # noqa: F821


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (
            sync_with_async_session,
            "'session' is an AsyncSession, but the handler is a plain def: take a sqlalchemy.orm",
        ),
        (async_with_plain_session, "'session' is a Session, but the handler is an async def: take an AsyncSession"),
        (without_message, "it has no parameter for the message; topic 'orders' has Order"),
        (unresolved, "it has an annotation that cannot be resolved where it stands: NameError: name 'Missing'"),
    ],
)
def test_the_error_for_an_unsupported_signature_explains_the_fix(
    app: Reliamq, orders: Topic[Order], function: Callable[..., Any], expected: str
) -> None:
    with pytest.raises(HandlerSignatureError) as caught:
        app.handler(orders, group="g", effects="transaction")(function)
    assert expected in str(caught.value)


# --- handlers: options ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"timeout": 5}, r"timeout must be a timedelta, not int 5; write timedelta\(seconds=5\)"),
        ({"timeout": timedelta(0)}, "timeout must be greater than zero"),
        ({"concurrency": "4"}, "concurrency must be a whole number, not str '4'"),
        ({"concurrency": 1.5}, "concurrency must be a whole number, not float 1.5"),
        ({"concurrency": 0}, "concurrency must be at least 1, not int 0"),
        ({"retry": 3}, r"retry must be a Backoff, such as Backoff\(attempts=3\), not int 3"),
        ({"retry": 0}, "retry must be a Backoff"),
        ({"group": 3}, "group must be 1 to 150 printable characters"),
        ({"group": "a\nb/ c"}, "group must be 1 to 150 printable characters"),
        ({"effects": "transactional"}, "effects must be one of .*, not str 'transactional'"),
        ({"effects": ["lease"]}, "effects must be one of "),
    ],
)
def test_the_error_for_an_invalid_option_names_the_requirement(
    app: Reliamq, orders: Topic[Order], options: dict[str, Any], expected: str
) -> None:
    with pytest.raises(ConfigurationError, match=rf"^handler .*plain: {expected}"):
        app.handler(orders, **{"group": "g", "effects": "repeatable", **options})(plain)


def test_the_types_of_a_topic_and_its_name_are_checked(app: Reliamq) -> None:
    with pytest.raises(ConfigurationError, match=r"topic must be a Topic, .*, not str 'orders'"):
        app.handler("orders", group="g", effects="repeatable")  # type: ignore[arg-type]
    with pytest.raises(ConfigurationError, match="topic name must be"):
        app.topic(3, Order)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"attempts": "3"}, "attempts must be a whole number, not str '3'"),
        ({"attempts": 0}, "attempts must be at least 1, not int 0"),
        ({"first": 1.5}, r"first must be a timedelta, not float 1.5; write timedelta\(seconds=1.5\)"),
        ({"first": -HOUR}, "first must not be negative"),
        ({"first": HOUR}, r"ceiling must be at least first \(1 hour\), not a timedelta of \d+ "),
        ({"ceiling": 60}, "ceiling must be a timedelta"),
        ({"keep_order_up_to": 60}, "keep_order_up_to must be a timedelta"),
        ({"factor": "2"}, "factor must be a number from 1 on, not str '2'"),
        ({"factor": float("nan")}, "factor must be a number from 1 on"),
        ({"factor": float("inf")}, "factor must be a number from 1 on"),
        ({"factor": 0.5}, "factor must be a number from 1 on"),
        ({"jitter": 1.1}, "jitter must be a number from 0 to 1"),
        ({"never": ValueError}, r"never must be a tuple of exception classes, such as \(ValueError,\), not the class"),
        ({"never": [ValueError]}, "never must be a tuple of exception classes"),
        ({"never": ("ValueError",)}, "never must be a tuple of exception classes"),
        ({"never": (KeyboardInterrupt,)}, "never must be a tuple of exception classes"),
        ({"on": ValueError}, "on must be a mapping of exception classes to Backoff"),
        ({"on": {ValueError: 3}}, "on ValueError must be a Backoff, not int 3"),
        ({"on": {"ValueError": Backoff()}}, "a key of on must be an exception class, not str 'ValueError'"),
    ],
)
def test_an_invalid_retry_policy_is_refused_on_construction(options: dict[str, Any], expected: str) -> None:
    with pytest.raises(ConfigurationError, match=f"^Backoff: {expected}"):
        Backoff(**options)


# --- middleware -------------------------------------------------------------------------------------------------------


def sync_middleware(delivery: Delivery, call_next: Any) -> None: ...
async def one_argument(delivery: Delivery) -> None: ...


@pytest.mark.parametrize(
    ("middleware", "expected"),
    [
        (None, "middleware must be an async def .*, not None"),
        (sync_middleware, "middleware must be an async def .*, not function"),
        (one_argument, "middleware one_argument must take two arguments"),
    ],
)
def test_a_middleware_that_could_not_run_is_refused(app: Reliamq, middleware: Any, expected: str) -> None:
    with pytest.raises(ConfigurationError, match=expected):
        app.middleware(middleware)


async def with_more(delivery: Delivery, call_next: Any, more: int = 0) -> None: ...


class Middleware:
    async def __call__(self, delivery: Delivery, call_next: Any) -> None: ...

    async def method(self, delivery: Delivery, call_next: Any) -> None: ...


@pytest.mark.parametrize(
    "middleware", [with_more, Middleware(), Middleware().method, functools.partial(with_more, more=2)]
)
def test_any_async_callable_is_accepted_as_middleware(app: Reliamq, middleware: Any) -> None:
    assert app.middleware(middleware) is middleware


# --- the application --------------------------------------------------------------------------------------------------


async def undecorated(app: Reliamq) -> AsyncIterator[None]:
    yield


async def returning(app: Reliamq) -> None: ...


@pytest.mark.parametrize(
    ("lifespan", "expected"),
    [
        ("x", "lifespan must be a function decorated with @asynccontextmanager, not str 'x'"),
        (undecorated, "lifespan undecorated must be decorated with @asynccontextmanager"),
        (returning, "lifespan returning must be decorated with @asynccontextmanager"),
    ],
)
def test_an_invalid_lifespan_is_refused(lifespan: Any, expected: str) -> None:
    with pytest.raises(ConfigurationError, match=expected):
        Reliamq(Settings(broker=f"memory://{uuid.uuid4()}"), lifespan=lifespan)


async def test_a_lifespan_that_returns_no_context_manager_is_refused_on_opening() -> None:
    app = Reliamq(Settings(broker=f"memory://{uuid.uuid4()}"), lifespan=lambda _: 3)  # type: ignore[arg-type,return-value]

    with pytest.raises(ConfigurationError, match=r"lambda.* must be decorated with @asynccontextmanager .*, not int 3"):
        async with app:
            pass


@pytest.mark.parametrize("settings", ["embedded:///x.db", 0, {}])
def test_the_settings_must_be_a_settings_object(settings: Any) -> None:
    with pytest.raises(ConfigurationError, match=r"Reliamq: settings must be Settings, such as Settings\(broker="):
        Reliamq(settings)


# --- provided values --------------------------------------------------------------------------------------------------


class Client: ...


def test_an_invalid_provided_type_or_value_is_refused(app: Reliamq) -> None:
    with pytest.raises(ConfigurationError, match="the type of the parameter must be a class, not str 'Client'"):
        app.provide("Client", Client())  # type: ignore[arg-type]
    with pytest.raises(ConfigurationError, match=r"the value for Client must be a Client, .*, not int 3"):
        app.provide(Client, 3)  # type: ignore[arg-type]


async def make_async() -> Client:
    return Client()


@asynccontextmanager
async def open_async() -> AsyncIterator[Client]:
    yield Client()


@contextmanager
def open_plain() -> Iterator[Client]:
    yield Client()


@pytest.mark.full
@pytest.mark.parametrize(
    "value", [Client(), Client, lambda: Client(), make_async, open_async, open_plain, open_async(), open_plain()]
)
async def test_a_provided_value_can_be_an_instance_a_factory_or_a_context_manager(
    app: Reliamq, orders: Topic[Order], value: Any
) -> None:
    app.provide(Client, value)
    received: list[object] = []

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order, client: Client) -> None:
        received.append(client)

    async with working(app):
        await orders.publish(Order(number=1))
        await eventually(lambda: received)

    assert isinstance(received[0], Client)


@asynccontextmanager
async def open_wrong() -> AsyncIterator[int]:
    yield 3


async def test_a_provided_value_of_the_wrong_type_stops_the_worker(app: Reliamq, orders: Topic[Order]) -> None:
    app.provide(Client, open_wrong)  # type: ignore[arg-type]
    app.handler(orders, group="g", effects="repeatable")(coroutine)

    with pytest.raises(ExceptionGroup) as caught:
        async with working(app):
            pass
    assert "the value provided for Client must be a Client, not int 3" in repr(caught.value.exceptions)
