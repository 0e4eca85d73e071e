"""A dead letter or a parked row is logged once at ERROR, after it is stored."""

from __future__ import annotations

import logging
from datetime import timedelta

import anyio
import pytest

from reliamq import Backoff, DeadLetter, Reliamq, outbox
from reliamq.database import open_engine
from reliamq.outbox import SqlOutboxStore
from reliamq.spi import BrokerUnavailable, Rejection, RejectionReason
from reliamq.testing import run
from tests.core.errors.intercepted import intercepted_app
from tests.support.local_app import Order, settings, working
from tests.support.outbox import add
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


def errors(caplog):
    return [record for record in caplog.records if record.levelno >= logging.ERROR]


@pytest.mark.full
@pytest.mark.parametrize("sensitive", [False, True])
async def test_only_the_dead_letter_is_an_error_and_it_has_fields_and_the_exception(caplog, sensitive):
    app = Reliamq()
    orders = app.topic("orders", Order, sensitive=sensitive)

    @app.handler(orders, group="billing", effects="repeatable", retry=Backoff(attempts=3))
    async def charge(order: Order) -> None:
        raise KeyError(order.account)

    async with run(app) as stage:
        await stage.publish(orders, Order(number=1, account="grace"), id="order-1")
        await stage.advance()

    levels = [record.levelname for record in caplog.records if record.name == "reliamq.consuming"]
    assert levels == ["WARNING", "WARNING", "WARNING", "ERROR"]

    (record,) = errors(caplog)
    assert (record.topic, record.group, record.message_id, record.attempt) == ("orders", "billing", "order-1", 3)
    kind, error, frames = record.exc_info
    assert (kind.__name__, frames.tb_frame.f_code.co_name) == ("KeyError", "charge")
    assert "raise KeyError(order.account)" in record.exc_text
    for shown in (record.getMessage(), record.exc_text, repr(error), repr(frames.tb_frame.f_locals)):
        assert ("grace" in shown) is not sensitive


async def test_a_dead_letter_is_neither_logged_nor_passed_to_a_hook_until_it_is_stored(caplog, tmp_path):
    steps = []

    def at_step(step):
        steps.append(step)
        if steps == ["before storing"]:
            raise BrokerUnavailable("embedded://", "down")

    app = intercepted_app(settings(f"embedded:///{tmp_path}/broker.db", tmp_path, lease=60), at_step)
    orders = app.topic("orders", Order)

    @app.on_dead_letter
    async def note(record):
        steps.append(f"hook after {caplog.text.count('dead-lettered after')} report")

    @app.handler(orders, group="g", effects="repeatable")
    async def refuse(order: Order) -> None:
        raise DeadLetter("not ours")

    async with working(app):
        await orders.publish(Order(number=1))
        await eventually(lambda: "after acknowledging" in steps)

    assert steps[:5] == [
        "before storing",
        "before storing",
        "after storing",
        "hook after 1 report",
        "before acknowledging",
    ]
    assert [bool(record.exc_info) for record in errors(caplog)] == [False, True]


async def test_a_row_that_two_relays_park_is_logged_once(caplog, tmp_path):
    async with open_engine(f"sqlite:///{tmp_path}/outbox.db") as engine:
        await outbox.create_tables_async(engine)
        store = SqlOutboxStore(engine, max_attempts=1)
        (message_id,) = await add(engine, ("ada", 1))
        (row,) = await store.claim("first", limit=1, lease=timedelta(minutes=1))
        rejection = Rejection(message_id, RejectionReason.INVALID, "malformed", ValueError("from the client"))

        for relay in ("first", "second"):
            await store.settle(relay, confirmed=[], rejected=[(row, rejection)])
        await anyio.lowlevel.checkpoint()

    (record,) = errors(caplog)
    assert (record.topic, record.message_id) == ("orders", message_id)
    assert "ValueError: from the client" in record.exc_text
    assert record.exc_text.endswith("malformed")
