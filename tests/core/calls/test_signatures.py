"""A mistake in `call=` is refused at startup, with its cause and its fix."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import asyncpg
import pytest
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import Batch, ConfigurationError, Delivery, FencingToken, IdempotencyKey, Reliamq, Settings, Tenant
from reliamq.testing import run
from tests.core.calls.payments import Charge, Paid, Payments, Provider, Receipt, charge_card, store

Function = Callable[..., Any]


# fmt: off
async def not_annotated(charge: Charge): ...  # type: ignore[no-untyped-def]
async def takes_async_session(session: AsyncSession) -> Receipt: ...
async def takes_session(session: Session) -> Receipt: ...
async def takes_connection(connection: asyncpg.Connection) -> Receipt: ...
async def takes_unknown(client: Receipt) -> Receipt: ...
async def takes_list(charges: list[Charge]) -> Receipt: ...
async def takes_other_model(paid: Paid) -> Receipt: ...
async def returns_provided() -> Provider: ...
async def returns_key() -> IdempotencyKey: ...
async def returns_message(charge: Charge) -> Charge: ...
async def returns_other_model(charge: Charge) -> Paid: return Paid(number=charge.number, reference="other")
async def returns_union() -> Receipt | None: ...
async def returns_nothing() -> None: ...
async def generator() -> AsyncIterator[Receipt]: yield Receipt("")

async def ignores_result(charge: Charge, session: AsyncSession) -> None: ...
async def takes_two_results(charge: Charge, one: Receipt, other: Receipt, session: AsyncSession) -> None: ...
async def takes_token(charge: Charge, receipt: Receipt, token: FencingToken) -> None: ...
async def takes_batch(charges: list[Charge], receipt: Receipt, deliveries: list[Delivery]) -> None: ...
# fmt: on


@pytest.mark.parametrize(
    ("call", "handler", "options", "message"),
    [
        (charge_card, store, {"effects": "lease"}, 'pass effects="transaction", not "lease"'),
        (charge_card, store, {"effects": "repeatable"}, 'pass effects="transaction", not "repeatable"'),
        (charge_card, store, {"batch": Batch()}, "has call= and takes a batch.*remove batch="),
        (charge_card, takes_batch, {}, "has call= and takes a batch.*take one message"),
        ("charge_card", store, {}, "call must be a def or an async def"),
        (partial(charge_card), store, {}, "call must be a def or an async def"),
        (generator, store, {}, r"store, call=\S+generator: it is a generator function"),
        (not_annotated, store, {}, "needs a return annotation.*write -> None"),
        (takes_async_session, store, {}, "'session' is the session.*none is open during the call"),
        (takes_session, store, {}, "'session' is the session.*none is open during the call"),
        (takes_connection, store, {}, "'connection' is the connection.*none is open during the call"),
        (takes_unknown, store, {}, r"call=\S+takes_unknown: parameter 'client' has type Receipt, which is neither"),
        (takes_list, store, {}, "'charges' is a list, but the call is made for one message"),
        (takes_other_model, store, {}, "takes Paid, but its handler takes Charge"),
        (returns_provided, store, {}, "returns Provider, which reliamq injects itself; return a type of its own"),
        (returns_key, store, {}, "returns IdempotencyKey, which reliamq injects itself"),
        (returns_message, ignores_result, {}, "'charge' could be the message or the result of the call"),
        (returns_union, store, {}, r"'receipt' has type Receipt.*return annotation of its call \(Receipt \| None\)"),
        (returns_nothing, store, {}, r"'receipt' has type Receipt.*return annotation of its call \(None\)"),
        (charge_card, ignores_result, {}, "has no parameter for the result of its call; add one of type Receipt"),
        (charge_card, takes_two_results, {}, "'other' has the same type as 'one'"),
        (charge_card, takes_token, {}, "'token' is a fencing token"),
    ],
)
def test_the_error_names_the_mistake(call: Function, handler: Function, options: dict[str, Any], message: str) -> None:
    payments = Payments()
    topic = payments.app.topic("both", Charge, Paid)
    register = payments.app.handler(topic, group="payments", call=call, **{"effects": "transaction", **options})

    with pytest.raises(ConfigurationError, match=message):
        register(handler)
    assert payments.app.handlers == []


@pytest.mark.full
@pytest.mark.anyio
async def test_the_result_may_be_another_model_of_the_topic() -> None:
    app = Reliamq(Settings())
    topic = app.topic("both", Charge, Paid)
    results = []

    @app.handler(topic, group="payments", effects="transaction", call=returns_other_model)
    async def handle(paid: Paid, charge: Charge, session: AsyncSession) -> None:
        results.append((charge, paid))

    async with run(app) as stage:
        await stage.publish(topic, Charge(number=7))
        await stage.settled()

    assert results == [(Charge(number=7), Paid(number=7, reference="other"))]


@pytest.mark.anyio
async def test_tenants_without_a_main_database_need_a_lease_store(tmp_path: Path) -> None:
    tenants = [Tenant("acme", database=f"sqlite:///{tmp_path}/acme.db")]
    payments = Payments(Settings(broker=f"memory://{uuid4()}"), tenants=lambda: tenants)
    payments.register(charge_card)

    with pytest.raises(ConfigurationError, match="call= needs a database, or a Redis: set RELIAMQ_DATABASE or"):
        async with payments.app:
            pass
