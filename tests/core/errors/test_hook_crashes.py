"""The guarantee of `@app.on_dead_letter` when the process dies at each step."""

from __future__ import annotations

import logging
import os
import sqlite3
from contextlib import closing
from pathlib import Path

import anyio
import pytest

from reliamq import Backoff, DeadLetter
from reliamq_embedded.rows import LEASED
from tests.core.errors.intercepted import intercepted_app
from tests.support.forked import exit_code_of
from tests.support.local_app import Order, settings
from tests.support.tiers import soak
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

KILLED = 17


def expire_leases(folder: Path) -> None:
    """Expire the leases of a dead worker. A short lease could also expire while its worker is alive."""
    with closing(sqlite3.connect(folder / "broker.db")) as broker, broker:
        broker.execute("UPDATE delivery SET due_at = 1 WHERE state = ?", (LEASED,))


def run_worker(folder: Path, dies_at: str, succeeds: bool) -> None:
    """Run until the only message is acknowledged, and write each step to a file."""
    logging.basicConfig(filename=folder / "log")
    is_first_run = not (folder / "steps").exists()
    if not is_first_run:
        expire_leases(folder)

    def at_step(step: str) -> None:
        with (folder / "steps").open("a") as steps:
            print(step, file=steps)
        if step in (dies_at, "after acknowledging"):
            os._exit(KILLED if step == dies_at else 0)

    app = intercepted_app(settings(f"embedded:///{folder}/broker.db", folder, lease=60), at_step)
    orders = app.topic("orders", Order)
    app.on_dead_letter(lambda record: at_step("in the hook"))

    @app.handler(orders, group="g", effects="repeatable", retry=Backoff(attempts=2))
    async def charge(order: Order) -> None:
        if not succeeds:
            raise DeadLetter("not ours")
        at_step("handled")

    async def main() -> None:
        async with app:
            if is_first_run:
                await orders.publish(Order(number=1))
            await app.run_worker(anyio.Event())

    anyio.run(main)


def count_dead_letters(folder: Path) -> int:
    async def count() -> int:
        async with intercepted_app(settings(f"embedded:///{folder}/broker.db", folder)).dead_letters() as queue:
            return len(await queue.list())

    return anyio.run(count)


def steps_in(folder: Path) -> list[str]:
    return (folder / "steps").read_text().splitlines()


@pytest.mark.full
@pytest.mark.parametrize("step", ["after storing", *soak("before storing", "in the hook", "before acknowledging")])
def test_a_message_that_fails_again_after_a_crash_reaches_the_hook_before_its_acknowledgement(tmp_path, step):
    assert exit_code_of(run_worker, tmp_path, step, False, timeout=PROGRAM_TIMEOUT_SECONDS) == KILLED
    assert exit_code_of(run_worker, tmp_path, "", False, timeout=PROGRAM_TIMEOUT_SECONDS) == 0

    assert steps_in(tmp_path)[-4:] == ["after storing", "in the hook", "before acknowledging", "after acknowledging"]
    assert count_dead_letters(tmp_path) == 1


@pytest.mark.parametrize(
    ("step", "calls", "dead_letters"),
    [
        ("in the hook", 1, 1),
        pytest.param("before storing", 0, 0, marks=pytest.mark.soak),
        pytest.param("after storing", 0, 1, marks=pytest.mark.soak),
        pytest.param("before acknowledging", 1, 1, marks=pytest.mark.soak),
    ],
)
@pytest.mark.full
def test_a_message_that_succeeds_after_a_crash_causes_no_further_call(tmp_path, step, calls, dead_letters):
    assert exit_code_of(run_worker, tmp_path, step, False, timeout=PROGRAM_TIMEOUT_SECONDS) == KILLED
    assert exit_code_of(run_worker, tmp_path, "", True, timeout=PROGRAM_TIMEOUT_SECONDS) == 0

    assert "handled" in steps_in(tmp_path)
    assert (steps_in(tmp_path).count("in the hook"), count_dead_letters(tmp_path)) == (calls, dead_letters)


@pytest.mark.soak
def test_a_hook_that_always_kills_the_process_is_skipped_in_the_end(tmp_path):
    runs = (
        exit_code_of(run_worker, tmp_path, "in the hook", False, timeout=PROGRAM_TIMEOUT_SECONDS) for _ in range(10)
    )

    assert 0 in runs
    assert count_dead_letters(tmp_path) == 1
    assert "it was not called, because the process has repeatedly died" in (tmp_path / "log").read_text()
