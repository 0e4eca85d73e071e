"""The crash matrix finds the line that is not safe to repeat, and accuses no other."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
import sqlalchemy as sa

from reliamq import ConfigurationError, Delivery, Reliamq, Settings
from reliamq.testing import Cut, Stage, UnsafeToRepeat, crash_matrix
from tests.integrations.testing import handlers as h
from tests.integrations.testing.handlers import Order, World
from tests.support.docs import titled, untitled
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

pytestmark = pytest.mark.anyio
CHARGED, BOOKED = {"charges": 1}, {"entries": 1}
PAIRS = [
    ((h.calls_out_of_a_transaction, "transaction"), (h.calls_with_a_key, "transaction"), CHARGED | BOOKED),
    ((h.publishes_directly, "transaction"), (h.adds_to_the_outbox, "transaction"), BOOKED | {"receipts": 1}),
    ((h.commits_by_itself, "transaction"), (h.writes_in_its_session, "transaction"), BOOKED),
    ((h.notes_afterwards, "repeatable"), (h.notes_afterwards_with_a_key, "repeatable"), CHARGED),
    ((h.notes_first, "repeatable"), (h.notes_last, "repeatable"), CHARGED),
    ((h.makes_a_new_key, "lease"), (h.takes_the_id_as_its_key, "lease"), CHARGED),
    ((h.trusts_finally, "lease"), (h.knows_its_own_lock, "lease"), CHARGED),
    ((h.writes_without_a_transaction, "repeatable"), (h.writes_in_one_transaction, "transaction"), {"entries": 2}),
]


async def matrix_of(handler: Callable, effects: str, expected: dict[str, int], **options: str) -> Sequence[Cut]:
    app = Reliamq(Settings())
    orders, receipts = app.topic("orders", Order), app.topic("receipts", Order)
    app.provide(World, lambda: None)
    app.redact_errors(lambda text: "redacted")  # this must not hide a simulated crash from the harness
    app.handler(orders, group="billing", effects=effects)(handler)

    async def story(stage: Stage) -> None:
        world = World(app, receipts, sa.create_engine(str(app.settings.database), poolclass=sa.NullPool))
        stage.replace(World, world)
        await stage.publish(orders, Order(number=1))
        await stage.settled()
        async with app.transaction() as session:
            entries = len((await session.execute(h.entries.select())).all())
        found = {"charges": world.charges[1], "entries": entries, "receipts": len(stage.published(receipts))}
        assert {name: number for name, number in found.items() if number} == expected
        assert not stage.retried

    return await crash_matrix(app, story, metadata=h.metadata, **options)


@pytest.mark.parametrize(
    ("faulty", "corrected", "expected"),
    [pytest.param(*pair, marks=pytest.mark.soak if number % 2 else ()) for number, pair in enumerate(PAIRS)],
    ids=[pair[0][0].__name__ for pair in PAIRS],
)
@pytest.mark.server
async def test_the_planted_fault_is_found_at_its_line_and_none_in_the_corrected_form(
    faulty: tuple, corrected: tuple, expected: dict[str, int], request: pytest.FixtureRequest
) -> None:
    # A second transaction beside the handler's own would wait for ever on SQLite
    options = {"database": request.getfixturevalue("postgresql_url")} if faulty[0] is h.commits_by_itself else {}
    with pytest.raises(UnsafeToRepeat, match=f"{faulty[0].__name__} is not safe to repeat") as caught:
        await matrix_of(*faulty, expected, **options)

    assert [cut.after.text.endswith("# harmful") for cut, _ in caught.value.culprits] == [True]
    assert len(await matrix_of(*corrected, expected)) >= 3
    assert sys.getprofile() is None


async def test_each_await_and_each_statement_is_cut_and_the_end() -> None:
    cuts = await matrix_of(h.calls_with_a_key, "transaction", CHARGED | BOOKED)

    assert [cut.step for cut in cuts] == ["a call", "an await", "a database statement", "an await", "the end"]


async def test_after_a_cut_the_message_comes_as_redelivered() -> None:
    with pytest.raises(UnsafeToRepeat, match="if it dies after  its start"):
        await matrix_of(h.skips_what_comes_again, "repeatable", CHARGED)


@pytest.mark.parametrize("handler", [h.charges_in_a_task_group, h.translates_every_error])
async def test_a_crash_is_no_failed_attempt_although_the_handler_wraps_it(handler: Callable) -> None:
    assert await matrix_of(handler, "repeatable", CHARGED)


async def test_handlers_that_run_at_once_do_not_put_the_blame_on_a_harmless_line() -> None:
    app, charges = Reliamq(Settings()), []
    orders = app.topic("orders", Order)

    @app.handler(orders, group="billing", effects="repeatable")
    async def charge(order: Order) -> None:
        await asyncio.sleep(0.01 if order.number == 2 else 0)
        charges.append(order.number)  # harmful
        await asyncio.sleep(0.02 if order.number == 1 else 0)
        await asyncio.sleep(0)

    async def story(stage: Stage) -> None:
        charges.clear()
        for number in (1, 2):
            await stage.publish(orders, Order(number=number))
        await stage.settled()
        if len(charges) != 2:
            pytest.fail("its error is no Exception")

    with pytest.raises(UnsafeToRepeat) as caught:
        await crash_matrix(app, story)

    assert [cut.after.text for cut, _ in caught.value.culprits] == ["charges.append(order.number)  # harmful"]


async def test_a_story_that_keeps_what_an_earlier_run_did_is_refused() -> None:
    app, seen = Reliamq(Settings()), set()
    orders = app.topic("orders", Order)

    @app.handler(orders, group="billing", effects="repeatable")
    async def note(order: Order, delivery: Delivery) -> None:
        seen.add(delivery.message.id)

    async def story(stage: Stage) -> None:
        await stage.publish(orders, Order(number=1))
        await stage.settled()
        assert len(seen) == 1

    with pytest.raises(ConfigurationError, match="fails when it runs again, even without a crash"):
        await crash_matrix(app, story)


async def test_a_story_that_fails_without_a_crash_raises_its_own_error() -> None:
    with pytest.raises(AssertionError) as caught:
        await matrix_of(h.notes_last, "repeatable", {"charges": 2})

    assert not isinstance(caught.value, UnsafeToRepeat)


async def test_a_story_that_runs_no_handler_is_refused() -> None:
    async def story(stage: Stage) -> None:
        await stage.settled()

    with pytest.raises(ConfigurationError, match="ran no handler"):
        await crash_matrix(Reliamq(Settings()), story)


def test_the_manuals_story_fails_as_its_page_says(tmp_path: Path) -> None:
    for name in ("wallet.py", "test_wallet_crashes.py"):
        (tmp_path / name).write_text(titled("guides/testing.md", name))
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "test_wallet_crashes.py"]

    said = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS).stdout

    assert [line for line in untitled("guides/testing.md", "text", "handler").splitlines() if line not in said] == [], (
        said
    )
