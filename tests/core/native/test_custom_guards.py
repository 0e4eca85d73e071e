"""A handler with a native connection cannot run in the transactions of a custom guard."""

from __future__ import annotations

from typing import Any

import pytest

from reliamq import Reliamq, Router
from reliamq.settings import Settings
from reliamq.spi import HandlerSignatureError
from reliamq.topics import Topic

from .conftest import Order, handler_for

REFUSAL = "parameter 'connection' is a native connection, but this application's transactions have none"


def open_guard() -> Any:
    pytest.fail("the guard was opened")


async def bill(order: Order, connection: Any) -> None:
    pass


@pytest.fixture
def app() -> Reliamq:
    return Reliamq(Settings(broker="memory://", database="postgresql://unused.invalid/shop"), transactions=open_guard)


def test_a_native_handler_is_refused(kind: str, app: Reliamq) -> None:
    orders = app.topic("orders", Order)

    with pytest.raises(HandlerSignatureError, match=REFUSAL):
        app.handler(orders, group="billing", effects="transaction")(handler_for(kind, bill))


def test_a_router_with_a_native_handler_is_refused(kind: str, app: Reliamq) -> None:
    router = Router()
    router.handler(Topic("orders", Order), group="billing", effects="transaction")(handler_for(kind, bill))

    with pytest.raises(HandlerSignatureError, match=REFUSAL):
        app.include_router(router)
