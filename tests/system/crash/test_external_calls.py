"""A handler with `call=` survives SIGKILL at each step of an attempt (I6)."""

from __future__ import annotations

import signal
from functools import partial
from pathlib import Path

import anyio
import anyio.to_thread
import pytest

from tests.core.calls.payments import Charge, Paid, Payments, create_receipts
from tests.support.databases import MYSQL, database_url
from tests.support.forked import exit_code_of
from tests.support.waiting import eventually
from tests.system.crash.charging import STEPS, settings_of, work

pytestmark = pytest.mark.anyio
SOAK_MYSQL = pytest.param(*MYSQL.values, marks=[*MYSQL.marks, pytest.mark.soak], id=MYSQL.id)


@pytest.mark.parametrize("driver", ["sqlite", pytest.param("psycopg", marks=pytest.mark.soak), SOAK_MYSQL])
@pytest.mark.full
async def test_a_worker_killed_at_any_step_stores_and_publishes_once_with_one_key(
    driver: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """Each worker finishes the message of its killed predecessor, and dies in the next message of the same key."""
    database = database_url(request, driver, tmp_path)
    await create_receipts(database)
    payments = Payments(settings_of(tmp_path, database))
    numbers = range(len(STEPS) + 1)
    published: list[Paid] = []

    @payments.app.handler(payments.paid, group="shop", effects="repeatable")
    async def receive(paid: Paid) -> None:
        published.append(paid)

    async with payments.app as app:
        for number in numbers:
            await payments.charges.publish(Charge(number=number), id=str(number))
            code = await anyio.to_thread.run_sync(partial(exit_code_of, work, tmp_path, database, number, timeout=90))
            assert code == (-signal.SIGKILL if number < len(STEPS) else 0)

        stored = await payments.stored()
        async with app.outbox_store() as outbox:
            assert (await outbox.status()).waiting == len(numbers)
        async with app.dead_letters() as queue:
            assert list(await queue.list()) == []

        stop = anyio.Event()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(app.run_relay, stop)
            tasks.start_soon(app.run_worker, stop)
            await eventually(lambda: {paid.number for paid in published} == set(numbers))
            stop.set()

    requests = [line.split() for line in (tmp_path / "requests.txt").read_text().splitlines()]
    keys = {(int(number), key) for number, key, _ in requests}
    assert sorted(number for number, _ in keys) == list(numbers)
    assert len({key for _, key in keys}) == len(numbers)

    # The stored result is that of the last request, so no call was made after a commit
    last_references = {int(number): reference for number, _, reference in requests}
    assert stored == [last_references[number] for number in numbers]
    assert {paid.number: paid.reference for paid in published} == last_references

    repeated = range(STEPS.index("after the request"), STEPS.index("after the commit"))
    assert all(sum(int(number) == step for number, _, _ in requests) >= 2 for step in repeated)
