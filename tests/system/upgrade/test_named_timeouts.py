"""A release without named timeouts keeps them, and leaves them to a newer worker. This module is also the program."""

from __future__ import annotations

import json
import sys
from datetime import timedelta
from pathlib import Path

import anyio
import pytest

from reliamq import Reliamq, SagaContext, Settings
from tests.core.sagas.notebook import Add, Begin, Notebook, Notes, Reminder
from tests.support.outbox import running
from tests.support.waiting import eventually
from tests.system.upgrade.released import run_module


def set_named_timeouts(state: Notes, saga: SagaContext) -> None:
    if state.count == 1:
        for name in "xy":
            saga.set_timeout(Reminder(note=name), timedelta(0), name=name)


async def take_turn(folder: str, turn: str) -> None:
    app = Reliamq(Settings(broker=f"embedded:///{folder}/broker.db", database=f"sqlite:///{folder}/app.db"))
    notebook = Notebook(app=app)
    notebook.hook = set_named_timeouts
    attempted = set()

    @app.middleware
    async def record(delivery, call_next):
        attempted.add(delivery.message.type)
        await call_next()

    async def has_notes(count: int) -> bool:
        return len(await notebook.notes() or []) >= count

    async with app, running(app.run_worker):
        if turn == "set":
            await notebook.inputs.publish(Begin())
            await eventually(lambda: has_notes(1))
        elif turn == "rewrite":
            await notebook.inputs.publish(Add(remind_in=0))
            await eventually(lambda: has_notes(2))
            async with running(app.run_relay):
                await eventually(lambda: "SagaTimeout" in attempted)
        else:
            async with running(app.run_relay):
                await eventually(lambda: has_notes(5))

    json.dump(await notebook.notes(), sys.stdout)


@pytest.mark.full
def test_named_timeouts_survive_a_worker_that_does_not_know_them(tmp_path: Path) -> None:
    def notes_after(version: str, turn: str) -> list[str]:
        return json.loads(run_module(version, __name__, input=json.dumps([str(tmp_path), turn])))

    assert notes_after("today", "set") == ["begin"]
    assert notes_after("ff1d62d0", "rewrite") == ["begin", "add"]
    assert notes_after("today", "finish") == ["begin", "add", "reminder x", "reminder y", "reminder add"]


if __name__ == "__main__":
    anyio.run(take_turn, *json.load(sys.stdin))
