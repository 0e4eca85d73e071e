"""A type becomes injectable through one entry in the table of parameters."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

from reliamq import Backoff, Topic
from reliamq.handlers import Handler
from reliamq.handlers.handler import HandlerFactory
from reliamq.handlers.parameters import Parameter
from reliamq.spi import HandlerSignatureError
from tests.support.tenants import Order


class Account(str):
    __slots__ = ()


def create(function: Callable[..., Any], parameter: Parameter) -> Handler:
    return HandlerFactory(parameters={Account: parameter}).create(
        function,
        topic=Topic("orders", Order),
        group="books",
        effects="repeatable",
        concurrency=1,
        timeout=timedelta(seconds=1),
        retry=Backoff(),
        provided=(),
    )


def book(order: Order, account: Account) -> None: ...


def test_a_parameter_is_resolved_for_each_attempt() -> None:
    arguments = create(book, Parameter(lambda attempt: Account(attempt.model.account))).arguments({})

    for account in ("a", "b"):
        order = Order(account=account, number=1)
        assert arguments(order, None, None) == {"order": order, "account": account}


def test_a_parameter_can_require_effects() -> None:
    with pytest.raises(HandlerSignatureError, match='is an account, which only effects="lease" has'):
        create(book, Parameter(lambda _: Account(), effects="lease", description="an account"))


def test_the_error_for_an_unknown_type_lists_the_added_types() -> None:
    def misspelled(order: Order, account: str) -> None: ...

    with pytest.raises(HandlerSignatureError, match="FencingToken, IdempotencyKey, Account nor provided"):
        create(misspelled, Parameter(lambda _: Account()))
