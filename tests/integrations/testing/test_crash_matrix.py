"""The crash matrix reports exactly the lines that are not safe to repeat."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects.sqlite.base import SQLiteDialect

from reliamq import ConfigurationError, Delivery, Reliamq, Settings
from reliamq.testing import Cut, Stage, UnsafeToRepeat, crash_matrix
from tests.integrations.testing import handlers
from tests.integrations.testing.handlers import Order, World
from tests.support.docs import titled, untitled
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

pytestmark = pytest.mark.anyio
CHARGED = {"charges": 1}
BOOKED = {"entries": 1}
PAIRS = [
    (
        (handlers.calls_out_of_a_transaction, "transaction"),
        (handlers.calls_with_a_key, "transaction"),
        CHARGED | BOOKED,
    ),
    (
        (handlers.publishes_directly, "transaction"),
        (handlers.adds_to_the_outbox, "transaction"),
        BOOKED | {"receipts": 1},
    ),
    ((handlers.commits_separately, "transaction"), (handlers.writes_in_its_session, "transaction"), BOOKED),
    ((handlers.records_afterwards, "repeatable"), (handlers.records_afterwards_with_a_key, "repeatable"), CHARGED),
    ((handlers.records_first, "repeatable"), (handlers.records_last, "repeatable"), CHARGED),
    ((handlers.makes_a_new_key, "lease"), (handlers.takes_the_id_as_its_key, "lease"), CHARGED),
    ((handlers.trusts_finally, "lease"), (handlers.uses_a_reentrant_lock, "lease"), CHARGED),
    (
        (handlers.writes_without_a_transaction, "repeatable"),
        (handlers.writes_in_one_transaction, "transaction"),
        {"entries": 2},
    ),
]
FULL = {
    handlers.calls_out_of_a_transaction,
    handlers.commits_separately,
    handlers.records_first,
    handlers.trusts_finally,
}
"""The handlers for `make test-full`. The others run in `make soak`."""


async def matrix_of(handler: Callable, effects: str, expected: dict[str, int], **options: str) -> Sequence[Cut]:
    app = Reliamq(Settings())
    orders = app.topic("orders", Order)
    receipts = app.topic("receipts", Order)
    app.provide(World, lambda: None)
    app.redact_errors(lambda text: "redacted")  # this must not hide a simulated crash from the harness
    app.handler(orders, group="billing", effects=effects)(handler)

    async def scenario(stage: Stage) -> None:
        world = World(app, receipts, sa.create_engine(str(app.settings.database), poolclass=sa.NullPool))
        stage.replace(World, world)
        await stage.publish(orders, Order(number=1))
        await stage.settled()
        async with app.transaction() as session:
            entries = len((await session.execute(handlers.entries.select())).all())
        found = {"charges": world.charges[1], "entries": entries, "receipts": len(stage.published(receipts))}
        assert {name: number for name, number in found.items() if number} == expected
        assert not stage.retried

    return await crash_matrix(app, scenario, metadata=handlers.metadata, **options)


@pytest.mark.parametrize(
    ("faulty", "corrected", "expected"),
    [pytest.param(*pair, marks=pytest.mark.full if pair[0][0] in FULL else pytest.mark.soak) for pair in PAIRS],
    ids=[pair[0][0].__name__ for pair in PAIRS],
)
async def test_the_harmful_line_is_found_and_the_corrected_handler_passes(
    faulty: tuple, corrected: tuple, expected: dict[str, int], request: pytest.FixtureRequest
) -> None:
    # A second transaction beside the handler's own would wait for ever on SQLite
    options = (
        {"database": request.getfixturevalue("postgresql_url")} if faulty[0] is handlers.commits_separately else {}
    )
    with pytest.raises(UnsafeToRepeat, match=f"{faulty[0].__name__} is not safe to repeat") as caught:
        await matrix_of(*faulty, expected, **options)

    assert [cut.after.text.endswith("# harmful") for cut, _ in caught.value.culprits] == [True]
    assert len(await matrix_of(*corrected, expected)) >= 3
    assert sys.getprofile() is None


@pytest.mark.full
async def test_a_crash_is_simulated_at_each_await_each_statement_and_the_end(monkeypatch) -> None:
    # The shared statement cache is in the handler's package, so its calls would count as steps
    monkeypatch.delattr(SQLiteDialect, "engine_created")

    cuts = await matrix_of(handlers.calls_with_a_key, "transaction", CHARGED | BOOKED)

    assert [cut.step for cut in cuts] == ["a call", "an await", "a database statement", "an await", "the end"]


async def test_the_message_is_redelivered_after_a_crash() -> None:
    with pytest.raises(UnsafeToRepeat, match="if it dies after  its start"):
        await matrix_of(handlers.skips_redeliveries, "repeatable", CHARGED)


@pytest.mark.full
@pytest.mark.parametrize("handler", [handlers.charges_in_a_task_group, handlers.translates_every_error])
async def test_a_crash_is_not_a_failed_attempt_even_if_the_handler_wraps_it(handler: Callable) -> None:
    assert await matrix_of(handler, "repeatable", CHARGED)


@pytest.mark.full
async def test_concurrent_handlers_cause_no_false_positive() -> None:
    app = Reliamq(Settings())
    charges = []
    orders = app.topic("orders", Order)

    @app.handler(orders, group="billing", effects="repeatable")
    async def charge(order: Order) -> None:
        await asyncio.sleep(0.01 if order.number == 2 else 0)
        charges.append(order.number)  # harmful
        await asyncio.sleep(0.02 if order.number == 1 else 0)
        await asyncio.sleep(0)

    async def scenario(stage: Stage) -> None:
        charges.clear()
        for number in (1, 2):
            await stage.publish(orders, Order(number=number))
        await stage.settled()
        if len(charges) != 2:
            pytest.fail("this error is not a subclass of Exception")

    with pytest.raises(UnsafeToRepeat) as caught:
        await crash_matrix(app, scenario)

    assert [cut.after.text for cut, _ in caught.value.culprits] == ["charges.append(order.number)  # harmful"]


@pytest.mark.full
async def test_a_scenario_that_keeps_state_between_runs_is_refused() -> None:
    app = Reliamq(Settings())
    seen = set()
    orders = app.topic("orders", Order)

    @app.handler(orders, group="billing", effects="repeatable")
    async def note(order: Order, delivery: Delivery) -> None:
        seen.add(delivery.message.id)

    async def scenario(stage: Stage) -> None:
        await stage.publish(orders, Order(number=1))
        await stage.settled()
        assert len(seen) == 1

    with pytest.raises(ConfigurationError, match="fails when it runs again, even without a crash"):
        await crash_matrix(app, scenario)


async def test_a_scenario_that_fails_without_a_crash_raises_its_own_error() -> None:
    with pytest.raises(AssertionError) as caught:
        await matrix_of(handlers.records_last, "repeatable", {"charges": 2})

    assert not isinstance(caught.value, UnsafeToRepeat)


async def test_a_scenario_that_runs_no_handler_is_refused() -> None:
    async def scenario(stage: Stage) -> None:
        await stage.settled()

    with pytest.raises(ConfigurationError, match="ran no handler"):
        await crash_matrix(Reliamq(Settings()), scenario)


@pytest.mark.full
def test_the_scenario_of_the_manual_fails_as_documented(tmp_path: Path) -> None:
    for name in ("wallet.py", "test_wallet_crashes.py"):
        (tmp_path / name).write_text(titled("guides/testing.md", name))
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "test_wallet_crashes.py"]

    output = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS
    ).stdout

    assert [
        line for line in untitled("guides/testing.md", "text", "handler").splitlines() if line not in output
    ] == [], output
