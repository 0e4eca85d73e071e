"""The effect of an unavailable topic on other topics."""

from __future__ import annotations

import pytest
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.outbox import SqlOutboxStore, topic_backoff
from reliamq.spi import Message, Outcome, RejectionReason
from tests.support.outbox import Recorder, add, relaying
from tests.support.waiting import eventually

from .test_relay import add_stuck, rejection

pytestmark = pytest.mark.anyio


@pytest.mark.full
async def test_a_backlog_is_not_throttled_while_another_topic_is_backing_off(
    engine: AsyncEngine, store: SqlOutboxStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("FIRST_BACKOFF_SECONDS", "MAX_BACKOFF_SECONDS", "THROTTLE_AFTER_ROWS"):
        monkeypatch.setattr(topic_backoff, name, 1e9)  # a pause after a claim that found rows would never end

    def decide(message: Message) -> Outcome | None:
        return rejection(message, RejectionReason.UNAVAILABLE) if message.topic == "stuck" else None

    async def is_nearly_sent() -> bool:
        return len(recorder.stored) > 190  # the last claim need not be full

    recorder = Recorder(decide)
    await add_stuck(engine, 1)
    await add(engine, *(("ada", number) for number in range(210)))
    async with relaying(store, recorder, batch=10):
        await eventually(is_nearly_sent)
