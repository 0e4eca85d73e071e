"""A relay keeps sending while each statement takes long."""

from __future__ import annotations

from datetime import timedelta

import anyio
import pytest
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.outbox import Relay, SqlOutboxStore
from reliamq.outbox.admission import NotAdmitted, admitted_by
from reliamq.outbox.delayed import LaterRows
from reliamq.runtime.waits import Reason
from tests.support.outbox import Recorder, add, running

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.parametrize("database", ["sqlite"], indirect=True),
    pytest.mark.usefixtures("virtual_time"),
]
HOUSEKEEPING_SECONDS = 10


@pytest.fixture(autouse=True)
def slow_housekeeping(monkeypatch: pytest.MonkeyPatch) -> None:
    """The statements before a claim take longer than the deadline of a batch."""
    monkeypatch.setattr(LaterRows, "move_due", lambda _: anyio.sleep(HOUSEKEEPING_SECONDS))


async def test_slow_housekeeping_does_not_use_up_the_deadline_of_a_batch(
    engine: AsyncEngine, store: SqlOutboxStore, caplog: pytest.LogCaptureFixture
) -> None:
    await add(engine, ("ada", 1))
    recorder = Recorder()

    async with running(Relay(store, recorder).run):
        await anyio.sleep(3 * HOUSEKEEPING_SECONDS)

    assert recorder.numbers("ada") == [1]
    assert "claimed and not sent" not in caplog.text


async def test_a_relay_that_loses_its_admission_during_housekeeping_sends_nothing(
    engine: AsyncEngine, store: SqlOutboxStore
) -> None:
    await add(engine, ("ada", 1))
    recorder = Recorder()
    admitted_until = anyio.current_time() + HOUSEKEEPING_SECONDS / 2

    async def admit() -> timedelta:
        if anyio.current_time() > admitted_until:
            raise NotAdmitted(Reason.UNRELATED_BROKER)
        return timedelta(0)

    with admitted_by(admit):
        async with running(Relay(store, recorder).run):
            await anyio.sleep(3 * HOUSEKEEPING_SECONDS)

    assert recorder.stored == []
