"""The content of a message cannot forge log lines, and personal data stays out of logs and dead letters."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from pathlib import Path

import pytest
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession

import reliamq
from reliamq import Backoff, Batch, DeadLetter, Outage, Reliamq
from reliamq.telemetry import JsonFormatter, TextFormatter
from reliamq.testing import run
from tests.support.tiers import full

pytestmark = pytest.mark.anyio
ONCE = Backoff(attempts=1)
FORGED = "x\nFORGED ERROR reliamq: data lost\x1b[2J\r\u2028"
EMAIL = "ada@example.com"


class Customer(BaseModel):
    name: str


def raise_plainly(name: str) -> None:
    raise ValueError(name)


def raise_from_cause(name: str) -> None:
    raise KeyError("outer") from ValueError(name)


def raise_with_note(name: str) -> None:
    error = ValueError("noted")
    error.add_note(name)
    raise error


def raise_in_group(name: str) -> None:
    raise ExceptionGroup("several", [ValueError(name)])


def raise_dead_letter(name: str) -> None:
    raise DeadLetter(name)


FAILURES = [raise_from_cause, raise_in_group, *full(raise_plainly, raise_with_note, raise_dead_letter)]


def assert_not_forged(log: str) -> None:
    assert "FORGED" in log
    assert all(line.isprintable() for line in log.split("\n"))
    assert not any(line.lstrip(" |").startswith("FORGED") for line in log.split("\n"))


def formatted(caplog: pytest.LogCaptureFixture, formatter: logging.Formatter) -> str:
    return "\n".join(formatter.format(record) for record in caplog.records if record.name.startswith("reliamq"))


@pytest.mark.full
@pytest.mark.parametrize("fail", FAILURES)
async def test_an_error_that_quotes_a_message_cannot_forge_log_lines(
    fail: Callable[[str], None], caplog: pytest.LogCaptureFixture
) -> None:
    app = Reliamq()
    customers = app.topic("customers", Customer)

    @app.handler(customers, group="g", effects="repeatable", retry=ONCE)
    async def handle(customer: Customer) -> None:
        fail(customer.name)

    async with run(app) as stage:
        await stage.publish(customers, Customer(name=FORGED))
        await stage.settled()

    assert_not_forged(formatted(caplog, logging.Formatter()))
    assert_not_forged(formatted(caplog, TextFormatter()))


def test_the_text_format_escapes_the_log_records_of_a_handler(caplog: pytest.LogCaptureFixture) -> None:
    logging.getLogger("shop").error("customer %s", FORGED, exc_info=ValueError(FORGED))

    assert_not_forged(TextFormatter().format(caplog.records[0]))


def test_every_logger_of_reliamq_escapes_control_characters(caplog: pytest.LogCaptureFixture) -> None:
    sources = Path(reliamq.__file__).parents[1].glob("reliamq*/**/*.py")
    names = {name for path in sources for name in re.findall(r'getLogger\("(reliamq[^"]*)"\)', path.read_text())}

    for name in names:
        logging.getLogger(name).error("message %s", FORGED)

    assert len(caplog.records) == len(names) > 10
    assert [record.name for record in caplog.records if not record.getMessage().isprintable()] == []


@pytest.mark.parametrize("is_wrapped", [*full(False), True])
async def test_sql_parameters_are_left_out_of_dead_letters_and_logs(
    is_wrapped: bool, caplog: pytest.LogCaptureFixture
) -> None:
    app = Reliamq()
    customers = app.topic("customers", Customer)

    @app.handler(customers, group="g", effects="transaction", retry=ONCE)
    async def handle(customer: Customer, session: AsyncSession) -> None:
        try:
            await session.execute(text("INSERT INTO missing VALUES (:name)"), {"name": customer.name})
        except DBAPIError as error:
            if is_wrapped:
                raise RuntimeError(f"cannot store the customer: {error}") from error
            raise

    async with run(app) as stage:
        await stage.publish(customers, Customer(name=EMAIL))
        await stage.settled()
        (record,) = stage.dead_letters

    for output in (record.reason, record.traceback, caplog.text, formatted(caplog, JsonFormatter())):
        assert "INSERT INTO missing" in output
        assert EMAIL not in output


@pytest.mark.full
@pytest.mark.parametrize("fail", FAILURES)
async def test_a_sensitive_topic_records_only_the_type_and_the_frames_of_an_error(
    fail: Callable[[str], None], caplog: pytest.LogCaptureFixture
) -> None:
    app = Reliamq()
    customers = app.topic("customers", Customer, sensitive=True)
    others = app.topic("others", Customer)

    def handle(customer: Customer) -> None:
        fail(customer.name)

    for topic in (customers, others):
        app.handler(topic, group="g", effects="repeatable", retry=ONCE)(handle)

    async with run(app) as stage:
        await stage.publish(customers, Customer(name=EMAIL))
        await stage.settled()
        await stage.publish(others, Customer(name="harmless"))
        await stage.settled()
        sensitive, other = stage.dead_letters

    assert sensitive.reason in ("ValueError", "KeyError", "ExceptionGroup", "DeadLetter")
    assert f"in {fail.__name__}" in sensitive.traceback
    assert "harmless" in other.traceback
    for output in (sensitive.traceback, caplog.text, formatted(caplog, JsonFormatter())):
        assert EMAIL not in output


@pytest.mark.full
async def test_batches_and_circuit_breakers_log_no_error_text_of_a_sensitive_topic(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.DEBUG, logger="reliamq.consuming")
    app = Reliamq()
    customers = app.topic("customers", Customer, sensitive=True)

    @app.handler(customers, group="g", effects="repeatable", batch=Batch(size=4), outage=Outage(on=ConnectionError))
    async def handle(batch: list[Customer]) -> None:
        raise ConnectionError(batch[0].name)

    async with run(app) as stage:
        for _ in range(4):
            await stage.publish(customers, Customer(name=EMAIL))
        await stage.advance(minutes=1)

    assert "circuit breaker opened after 3 consecutive failures" in caplog.text
    assert EMAIL not in caplog.text
