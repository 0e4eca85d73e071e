"""Messages that arrive before their instance has started (G3)."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from reliamq import Backoff
from reliamq.sagas import waiting
from reliamq.sagas.waiting import WaitTimers
from reliamq.testing import run
from tests.core.sagas.notebook import Add, Begin, Notebook, replay_all

pytestmark = pytest.mark.anyio
HOUR = timedelta(hours=1)


@pytest.mark.full
async def test_an_early_message_lets_the_start_behind_it_pass_and_uses_no_attempt() -> None:
    notebook = Notebook(retry=Backoff(attempts=1))

    async with run(notebook.app) as stage:
        await notebook.feed(stage, Add())
        await stage.advance(seconds=2)
        await notebook.feed(stage, Begin())
        await stage.advance(seconds=2)

        assert (await notebook.notes(), stage.retried, stage.dead_letters) == (["begin", "add"], [], [])


@pytest.mark.full
async def test_an_early_message_waits_for_an_hour_and_can_then_be_replayed(caplog: pytest.LogCaptureFixture) -> None:
    notebook = Notebook(retry=Backoff(attempts=1))

    async with run(notebook.app) as stage:
        await notebook.app.publish(replace(notebook.inputs.message(Add()), time=datetime.now(UTC) - timedelta(days=3)))
        await stage.advance(minutes=59, seconds=59)
        assert len(stage.dead_letters) == 0
        assert "is still waiting for instance 'a' to start" in caplog.text

        await stage.advance(minutes=2)
        (dead,) = stage.dead_letters
        assert "saga 'notebook' has no instance with id 'a'" in dead.reason
        assert "Begin on topic 'inputs'" in dead.reason

        await replay_all(stage)  # it gets another hour
        await notebook.feed(stage, Begin())
        await stage.advance(seconds=1)
        assert await notebook.notes() == ["begin", "add"]


def test_a_long_pause_does_not_use_up_the_wait() -> None:
    timers = WaitTimers(HOUR, 60)

    assert [timers.next_delay("a", now) for now in (0, 1, 10 * 3600)] == [0.25, 0.5, 60]


def test_a_full_table_extends_the_wait_and_still_lets_every_message_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "MAX_TIMERS", 2)
    timers = WaitTimers(HOUR, 60)
    timers.next_delay("handled by another worker", 0)
    expired_at: dict[str, int] = {}

    for minute in range(300):
        for key in "abcd":
            if key not in expired_at and timers.next_delay(key, minute * 60) is None:
                expired_at[key] = minute

    assert sorted(expired_at) == list("abcd")
    assert min(expired_at.values()) == 60
