"""`@app.redact_errors`."""

from __future__ import annotations

import logging
import re
from datetime import timedelta

import anyio
import pytest

from reliamq import Backoff, CircuitBreaker, ConfigurationError, Reliamq, RetryAfter, Settings, Tenant, Topic, outbox
from reliamq.settings import RelaySettings
from reliamq.spi import EffectBusy, Retry
from reliamq.testing import run
from reliamq.testing.staging.ledger import Ledger
from tests.support.local_app import Order
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
CARD = "4111111111111111"


def mask_cards(text: str) -> str:
    return re.sub(r"\b\d{16}\b", "[card]", text)


def add_handler(app):
    orders = app.topic("orders", Order)

    @app.handler(orders, group="g", effects="repeatable", retry=Backoff(attempts=2))
    async def charge(order: Order) -> None:
        # After a line break, which a traceback escapes, and across the length limit of a reason
        error = ExceptionGroup(f"declined:\n{CARD} {'x' * 1_945} {CARD}", [ValueError("4111111111111111")])
        error.add_note(CARD)
        raise error from KeyError(CARD)

    return orders


async def fail_twice(app):
    orders = add_handler(app)
    async with run(app) as stage:
        await stage.publish(orders, Order(number=1))
        await stage.advance()

    (retry,) = stage.retried
    (record,) = stage.dead_letters
    return retry, record


async def test_stored_text_is_redacted_and_the_log_has_the_original(caplog):
    app = Reliamq()
    app.redact_errors(mask_cards)
    app.redact_errors(lambda text: text.replace("declined", "refused\0"))

    retry, record = await fail_twice(app)

    for text in (retry.reason, record.reason, record.traceback):
        assert "[card]" in text
        assert "refused\\x00" in text
        assert CARD[:6] not in text
    assert "in charge" in record.traceback
    assert CARD in caplog.records[-1].getMessage()


def raising(text):
    raise ValueError(text)


@pytest.mark.parametrize("redact", [raising, *full(str.encode, lambda text: None)])
async def test_a_failing_function_stores_a_placeholder(redact, caplog):
    app = Reliamq()
    app.redact_errors(redact)

    retry, record = await fail_twice(app)

    assert retry.reason == record.reason == "[error text omitted: the redact_errors function failed]"
    assert CARD not in record.traceback
    warnings = [entry for entry in caplog.records if "storing a placeholder" in entry.getMessage()]
    assert {(entry.levelno, CARD in entry.getMessage()) for entry in warnings} == {(logging.WARNING, False)}


@pytest.mark.full
async def test_the_reasons_of_all_kinds_of_retries_are_redacted(monkeypatch):
    settlements = []
    settled = Ledger.settled
    monkeypatch.setattr(
        Ledger, "settled", lambda self, settlement: (settlements.append(settlement), settled(self, settlement))
    )

    app = Reliamq()
    app.redact_errors(mask_cards)
    orders = app.topic("orders", Order)
    second = timedelta(seconds=1)
    errors = [ConnectionError(CARD), EffectBusy(second, CARD), RetryAfter(second, reason=CARD)]

    @app.handler(orders, group="g", effects="repeatable", outage=CircuitBreaker(on=ConnectionError))
    async def charge(order: Order) -> None:
        if errors:
            raise errors.pop()

    async with run(app) as stage:
        await stage.publish(orders, Order(number=1))
        await stage.advance()

    assert ["[card]" in retry.reason for retry in settlements if isinstance(retry, Retry)] == [True] * 3


@pytest.mark.full
@pytest.mark.parametrize("tenant", [None, "acme"])
async def test_the_error_of_a_parked_row_is_redacted(tmp_path, caplog, tenant):
    settings = Settings(
        broker=f"embedded:///{tmp_path}/broker.db",
        database=f"sqlite:///{tmp_path}/main.db",
        relay=RelaySettings(attempts=1),
    )
    tenants = None if tenant is None else lambda: [Tenant("acme", database=f"sqlite:///{tmp_path}/acme.db")]
    app = Reliamq(settings, tenants=tenants)
    app.topic("orders", Order, groups=["g"], max_message_bytes=2_000)
    app.redact_errors(lambda text: "hidden")
    stop = anyio.Event()

    async with app, anyio.create_task_group() as tasks:
        async with app.transaction(tenant=tenant) as session:
            outbox.add(session, Topic("orders", Order), Order(number=1, account="x" * 3_000))
        tasks.start_soon(app.run_relay, stop)
        await eventually(lambda: "parked after attempt 1" in caplog.text)
        stop.set()

        async with app.outbox_store(tenant=tenant) as store:
            (parked,) = await store.parked(limit=10)

    assert parked.error == "too-large: hidden"
    (record,) = (record for record in caplog.records if record.levelno == logging.ERROR)
    assert "hidden" not in record.getMessage()
    assert getattr(record, "tenant", None) == tenant


def test_an_async_function_is_refused():
    async def redact(text):
        return text

    with pytest.raises(ConfigurationError, match="use a plain def"):
        Reliamq().redact_errors(redact)
