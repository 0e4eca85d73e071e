"""A handler with `call=` makes its call outside a transaction, and commits one result for each message (I6)."""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import anyio
import asyncpg
import psycopg
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm.exc import StaleDataError

from reliamq import (
    Backoff,
    CircuitBreaker,
    DeadLetter,
    Delivery,
    FencingToken,
    IdempotencyKey,
    RateLimit,
    Router,
    Settings,
    Tenant,
    Topic,
)
from reliamq.testing import Stage, UnsafeToRepeat, crash_matrix, run
from tests.core.calls.payments import (
    Charge,
    Paid,
    Payments,
    Provider,
    Receipt,
    charge_card,
    charge_card_in_thread,
    metadata,
    store,
    store_in_thread,
)
from tests.support.databases import MYSQL
from tests.support.tiers import full
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = pytest.mark.anyio
Function = Callable[..., Any]


@pytest.fixture
def payments() -> Payments:
    return Payments()


@pytest.fixture(params=["sqlite", *full("postgresql"), MYSQL])
def server(request: pytest.FixtureRequest) -> str | None:
    fixture = {"postgresql": "postgresql_url", "aiomysql": "mysql_url"}.get(request.param)
    return fixture and request.getfixturevalue(fixture)


async def check_one_call_and_one_commit(payments: Payments, server: str | None) -> None:
    async with run(payments.app, metadata=metadata, database=server, deliver_twice=True) as stage:
        await stage.publish(payments.charges, Charge())
        await stage.settled()

        assert len(payments.provider.keys) == 1
        assert await payments.stored() == ["request 1"]
        assert stage.published(payments.paid) == [Paid(number=1, reference="request 1")]
        assert (stage.retried, stage.dead_letters) == ([], [])


@pytest.mark.parametrize(
    ("call", "handler"),
    [(charge_card, store_in_thread), pytest.param(charge_card_in_thread, store, marks=pytest.mark.full)],
)
async def test_the_result_is_stored_and_published_and_a_duplicate_makes_no_call(
    payments: Payments, server: str | None, call: Function, handler: Function
) -> None:
    payments.register(call, handler)

    await check_one_call_and_one_commit(payments, server)


@pytest.mark.full
async def test_a_router_passes_the_call_on(payments: Payments) -> None:
    router = Router(group="payments")
    router.handler(payments.charges, effects="transaction", call=charge_card)(store)
    payments.app.include_router(router)

    await check_one_call_and_one_commit(payments, None)


async def store_with_asyncpg(charge: Charge, key: IdempotencyKey, _: Receipt, connection: asyncpg.Connection) -> None:
    await connection.execute("INSERT INTO receipts VALUES ($1, $2)", charge.number, key)


def store_with_psycopg(charge: Charge, key: IdempotencyKey, _: Receipt, connection: psycopg.Connection) -> None:
    connection.execute("INSERT INTO receipts VALUES (%s, %s)", (charge.number, key))


@pytest.mark.full
@pytest.mark.parametrize("handler", [store_with_asyncpg, store_with_psycopg])
async def test_the_handler_can_take_a_native_connection(
    payments: Payments, postgresql_url: str, handler: Function
) -> None:
    payments.register(charge_card, handler)

    async with run(payments.app, metadata=metadata, database=postgresql_url, deliver_twice=True) as stage:
        await stage.publish(payments.charges, Charge())
        await stage.settled()

        assert len(payments.provider.keys) == 1
        assert await payments.stored() == payments.provider.keys


@pytest.mark.full
@pytest.mark.parametrize("handler", [store, store_in_thread])
async def test_no_transaction_and_no_connection_is_held_during_the_call(server: str | None, handler: Function) -> None:
    """Three calls wait for each other, although the pool has one connection. Then each call writes to the inbox."""
    payments = Payments(Settings(database_pool_size=1))
    unordered = payments.app.topic("unordered", Charge)
    all_started = anyio.Event()

    async def call(provider: Provider, key: IdempotencyKey, delivery: Delivery) -> Receipt:
        receipt = provider.charge(key)
        if len(provider.keys) == 3:
            all_started.set()
        await all_started.wait()

        # This would wait for a transaction that has inserted the message's id, and on SQLite for any writer
        async with payments.app.transaction() as session:
            values = {"id": delivery.message.id, "type": delivery.message.type}
            insert = "INSERT INTO reliamq_processed VALUES ('unordered', 'payments', :type, :id, 0, NULL)"
            await session.execute(text(insert), values)
            await session.execute(text("DELETE FROM reliamq_processed WHERE message_id = :id"), values)
        return receipt

    payments.app.handler(unordered, group="payments", effects="transaction", call=call)(handler)

    async with run(payments.app, metadata=metadata, database=server) as stage:
        for number in range(3):
            await stage.publish(unordered, Charge(number=number))
        await stage.settled()

        assert sorted(await payments.stored()) == ["request 1", "request 2", "request 3"]


@pytest.mark.full
async def test_a_call_without_a_result_needs_no_parameter_and_a_union_matches_in_any_order(payments: Payments) -> None:
    seen: list[object] = []

    async def notify(token: FencingToken) -> None:
        seen.append(type(token))

    async def decline() -> Receipt | None:
        return None

    @payments.app.handler(payments.charges, group="mail", effects="transaction", call=notify)
    async def after_notifying(charge: Charge, session: AsyncSession) -> None:
        seen.append("notified")

    @payments.app.handler(payments.charges, group="payments", effects="transaction", call=decline)
    async def after_declining(charge: Charge, result: None | Receipt, session: AsyncSession) -> None:  # noqa: RUF036
        seen.append(result)

    async with run(payments.app) as stage:
        await stage.publish(payments.charges, Charge())
        await stage.settled()

    assert set(seen) == {FencingToken, "notified", None}


@pytest.mark.full
@pytest.mark.parametrize(("error", "calls"), [(StaleDataError, 1), (ValueError, 2)])
async def test_a_conflict_repeats_only_the_handler_and_any_other_error_the_call_too(
    payments: Payments, error: type[Exception], calls: int
) -> None:
    errors = [error()]

    async def fail_once(charge: Charge, receipt: Receipt, session: AsyncSession, paid: Topic) -> None:
        await store(charge, receipt, session, paid)
        if errors:
            raise errors.pop()

    payments.register(charge_card, fail_once)

    async with run(payments.app, metadata=metadata) as stage:
        await stage.publish(payments.charges, Charge())
        await stage.advance()

        assert payments.provider.keys == payments.provider.keys[:1] * calls
        assert await payments.stored() == [f"request {calls}"]
        assert len(stage.published(payments.paid)) == 1


@pytest.mark.full
async def test_a_dead_letter_of_the_call_stores_nothing_and_its_replay_has_the_same_key(payments: Payments) -> None:
    async def refuse_once(provider: Provider, key: IdempotencyKey) -> Receipt:
        receipt = provider.charge(key)
        if len(provider.keys) == 1:
            raise DeadLetter("the account is closed")
        return receipt

    payments.register(refuse_once)

    async with run(payments.app, metadata=metadata) as stage:
        await stage.publish(payments.charges, Charge())
        await stage.settled()
        assert await payments.stored() == []

        async with payments.app.dead_letters() as queue:
            assert await queue.replay(await queue.list()) == 1
        await stage.settled()

        assert await payments.stored() == ["request 2"]
        assert len(set(payments.provider.keys)) == 1


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_a_timeout_of_the_call_is_named_and_counts_for_the_circuit_breaker(payments: Payments) -> None:
    async def hang() -> Receipt:
        await anyio.sleep_forever()
        raise AssertionError

    timeout = timedelta(milliseconds=10)
    payments.register(hang, timeout=timeout, retry=Backoff(attempts=1))
    breaker = CircuitBreaker(on=TimeoutError)
    options: Any = {"call": hang, "timeout": timeout, "retry": Backoff(attempts=1), "outage": breaker}
    payments.app.handler(payments.charges, group="guarded", effects="transaction", **options)(store)

    async with run(payments.app, metadata=metadata) as stage:
        await stage.publish(payments.charges, Charge())
        await stage.settled()

        (record,) = stage.dead_letters
        assert (record.group, record.reason) == ("payments", "TimeoutError: the external call took longer than 0.01 s")


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_an_outage_of_the_provider_uses_up_no_attempt_with_a_breaker_and_a_rate_limit(payments: Payments) -> None:
    def fail_three_times(provider: Provider, key: IdempotencyKey) -> Receipt:
        receipt = provider.charge(key)
        if len(provider.keys) <= 3:
            raise ConnectionError
        return receipt

    breaker = CircuitBreaker(on=ConnectionError)
    payments.register(fail_three_times, retry=Backoff(attempts=1), outage=breaker, rate=RateLimit(100))

    async with run(payments.app, metadata=metadata) as stage:
        await stage.publish(payments.charges, Charge())
        await stage.advance()

        assert await payments.stored() == ["request 4"]


@pytest.mark.full
async def test_a_call_that_returns_a_coroutine_stores_nothing(payments: Payments) -> None:
    def forget_to_await(charge: Charge, provider: Provider, key: IdempotencyKey) -> Receipt:
        return charge_card(charge, provider, key)  # type: ignore[return-value]

    payments.register(forget_to_await, retry=Backoff(attempts=1))

    async with run(payments.app, metadata=metadata) as stage:
        await stage.publish(payments.charges, Charge())
        await stage.settled()

        assert "the external call returned a coroutine" in stage.dead_letters[0].reason
        assert await payments.stored() == []


@pytest.mark.full
async def test_tenants_with_the_same_message_id_have_their_own_leases_keys_and_results() -> None:
    payments = Payments(tenants=lambda: [Tenant("acme", schema="acme"), Tenant("bolt", schema="bolt")])
    both_started = threading.Barrier(2, timeout=TIMEOUT_SECONDS)

    def call(provider: Provider, key: IdempotencyKey, tenant: Tenant) -> Receipt:
        provider.charge(key)
        both_started.wait()
        return Receipt(tenant.name)

    payments.register(call)

    async with run(payments.app, metadata=metadata, deliver_twice=True) as stage:
        for tenant in ("acme", "bolt"):
            await stage.publish(payments.charges, Charge(), id="charge-1", tenant=tenant)
        await stage.advance()

        assert len(payments.provider.keys) == len(set(payments.provider.keys)) == 2
        assert [await payments.stored("acme"), await payments.stored("bolt")] == [["acme"], ["bolt"]]


# --- the crash matrix ------------------------------------------------------------------------------------------------


async def charge_without_a_key(provider: Provider) -> Receipt:
    key = f"key {len(provider.keys)}"
    return provider.charge(key)  # harmful


async def matrix_of(call: Function) -> list[str]:
    """Return the name of the function at each crash point."""
    payments = Payments()
    payments.register(call)

    async def scenario(stage: Stage) -> None:
        provider = Provider()
        stage.replace(Provider, provider)
        await stage.publish(payments.charges, Charge())
        await stage.settled()

        assert len(set(provider.keys)) == 1
        assert len(await payments.stored()) == len(stage.published(payments.paid)) == 1

    cuts = await crash_matrix(payments.app, scenario, metadata=metadata)
    return [cut.handler.rpartition(".")[2] for cut in cuts]


@pytest.mark.full
@pytest.mark.parametrize("call", [pytest.param(charge_card, marks=pytest.mark.soak), charge_card_in_thread])
async def test_the_crash_matrix_crashes_the_call_and_the_handler(call: Function) -> None:
    assert set(await matrix_of(call)) == {call.__name__, "store"}


@pytest.mark.full
async def test_the_crash_matrix_blames_only_the_line_of_the_call_that_is_unsafe_to_repeat() -> None:
    with pytest.raises(UnsafeToRepeat, match="charge_without_a_key is not safe to repeat") as caught:
        await matrix_of(charge_without_a_key)

    assert [cut.after.text.endswith("# harmful") for cut, _ in caught.value.culprits] == [True]
