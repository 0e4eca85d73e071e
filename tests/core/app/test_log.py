"""The log has enough detail to act on, and does not repeat it."""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from reliamq import DeadLetter, Reliamq, RetryAfter, Settings
from reliamq.spi import EffectBusy, Finding, Severity
from tests.support.local_app import QUICK, Order, working
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_a_failure_is_logged_with_its_traceback_and_its_repetitions_in_one_line_each(
    app: Reliamq, caplog: pytest.LogCaptureFixture
) -> None:
    orders = app.topic("orders", Order, groups=["g"])

    @app.handler(orders, group="g", effects="repeatable", retry=QUICK)
    async def charge(order: Order) -> None:
        look_up(order)

    @app.handler(orders, group="threads", effects="repeatable", retry=QUICK)
    def charge_in_a_thread(order: Order) -> None:
        look_up(order)

    async with working(app):
        for number in range(5):
            await orders.publish(Order(number=number), id=f"order-{number}")
        await eventually(lambda: caplog.text.count("next: dead letter") == 10)

    failures = [
        record for record in caplog.records if record.name == "reliamq.consuming" and record.levelname == "WARNING"
    ]
    assert len(failures) == 30
    with_traceback = [record for record in failures if record.exc_info]
    assert len(with_traceback) == 2
    for record in with_traceback:
        assert re.match(r"message order-\d \(Order\), topic orders, group ", record.getMessage())
        assert "attempt 1: KeyError: 'no such account'; next: again in 0.0 s" in record.getMessage()
        lines = logging.Formatter().formatException(record.exc_info).splitlines()  # type: ignore[arg-type]
        assert "in charge" in lines[1]
        assert lines[-1] == "KeyError: 'no such account'"


def look_up(order: Order) -> None:
    raise KeyError("no such account")


@pytest.mark.full
async def test_the_warning_for_a_deliberate_failure_has_no_traceback(
    app: Reliamq, caplog: pytest.LogCaptureFixture
) -> None:
    orders = app.topic("orders", Order)

    @app.handler(orders, group="g", effects="repeatable")
    async def refuse(order: Order) -> None:
        raise DeadLetter("not ours")

    async with working(app):
        await orders.publish(Order(number=1))
        await eventually(lambda: "DeadLetter: not ours; next: dead letter" in caplog.text)

    assert [record.levelname for record in caplog.records if record.exc_info] == ["ERROR"]


class Audited:
    """A backend whose audit returns the given findings."""

    def __init__(self, backend: Any, findings: Sequence[Finding]) -> None:
        self._backend = backend
        self._findings = findings

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)

    @asynccontextmanager
    async def storage(self) -> Any:
        yield self

    async def declare(self, specs: object) -> Sequence[Finding]:
        async with self._backend.storage() as storage:
            await storage.declare(specs)
        return []

    async def audit(self, specs: object) -> Sequence[Finding]:
        return self._findings


def finding(severity: Severity, subject: str, fix: str = "Do it.") -> Finding:
    return Finding(severity, subject, "copies", "1", "3", "A long story." * 20, fix)


async def test_startup_summarizes_the_audit_in_one_line(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    findings = [finding(Severity.UNSEEN, "policies")]
    findings += [finding(Severity.RISKS, f"queue {number}") for number in range(8)]
    findings += [finding(Severity.NOTE, f"note {number}") for number in range(4)]
    findings += [finding(Severity.NOTE, "topic bills", "Run reliamq adopt MODULE:APP bills")]
    settings = Settings(broker=f"embedded:///{tmp_path}/broker.db")
    backend = Audited(Reliamq(settings).backend, findings)

    async with Reliamq(settings, backend=backend) as app:  # type: ignore[arg-type]
        assert not app.topics

    (entry,) = [record.getMessage() for record in caplog.records]
    assert entry == (
        "the audit of the broker found 8 settings that put messages at risk, 1 check that could not be made and "
        "5 notes. Start with queue 0: copies is 1, but should be 3. "
        "Run `reliamq audit MODULE:APP` for details and fixes"
    )


@pytest.mark.parametrize(
    ("delay", "words"),
    [
        (timedelta(days=14), "14 days"),
        (timedelta(days=1, seconds=1), "1 day 1 second"),
        (timedelta(minutes=90), "1 hour 30 minutes"),
        (timedelta(seconds=30), "30 seconds"),
        (timedelta(milliseconds=50), "0.05 seconds"),
        (timedelta(0), "0 seconds"),
    ],
)
def test_durations_are_written_in_words(delay: timedelta, words: str) -> None:
    assert str(RetryAfter(delay)) == f"asked to be tried again after {words}"


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_an_unavailable_store_is_logged_once_and_not_for_every_message(app, caplog):
    orders = app.topic("orders", Order)
    attempts = []

    @app.handler(orders, group="g", effects="repeatable")
    async def charge(order: Order) -> None:
        attempts.append(order.number)
        raise EffectBusy(timedelta(milliseconds=10), "the disk is full")

    async with working(app):
        for number in range(5):
            await orders.publish(Order(number=number))
        await eventually(lambda: len(attempts) >= 20)

    warnings = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert len([record for record in warnings if "the disk is full" in record.getMessage()]) == 1
