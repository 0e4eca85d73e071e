"""The dead-letter queue on any backend: scans, and the order, progress, failure and cancellation of a replay (C5)."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import anyio
import pytest

from reliamq import Reliamq
from reliamq.consuming import DeadLetterDesk
from reliamq.spi import BrokerUnavailable, Confirmation, Message, Unconfirmed, Unroutable
from reliamq.testing.faults import PassingDeadLetters
from tests.core.dead_letters.many import Order, letter, make_app, scanned, store_dead_letters

pytestmark = pytest.mark.anyio


@pytest.fixture
async def app(tmp_path: Path) -> AsyncIterator[Reliamq]:
    app = make_app(f"embedded:///{tmp_path}/broker.db")
    await app.declare()
    async with app:
        yield app


async def remaining(app: Reliamq) -> set[int]:
    return {int(record.message.id) for record in await scanned(app)}


@pytest.mark.full
async def test_a_store_without_pages_is_scanned_and_emptied_with_progress(app: Reliamq) -> None:
    await store_dead_letters(app, [letter(number) for number in range(1200)])
    progress = list[int]()
    async with app.backend.dead_letters() as store:
        queue = DeadLetterDesk(PassingDeadLetters(store), app.publish)
        pages = [page async for page in queue.scan()]
        assert [len(page) for page in pages] == [500, 500, 200]
        assert await queue.drop([record for page in pages for record in page], progress=progress.append) == 1200

    assert progress == [500, 1000, 1200]
    assert await remaining(app) == set()


async def test_a_replay_sends_keys_concurrently_and_each_key_in_order(app: Reliamq) -> None:
    await store_dead_letters(app, [letter(number, f"key {number % 3}") for number in range(30)])
    all_keys = asyncio.Barrier(3)
    sent = list[int]()
    progress = list[int]()

    async def publish(message: Message) -> Confirmation:
        await all_keys.wait()
        sent.append(int(message.id))
        return await app.publish(message)

    async with app.backend.dead_letters() as store:
        assert (
            await DeadLetterDesk(store, publish).replay(await scanned(app), together=True, progress=progress.append)
            == 30
        )

    assert [[number for number in sent if number % 3 == key] for key in range(3)] == [
        [*range(key, 30, 3)] for key in range(3)
    ]
    assert progress == [*range(1, 31)]
    assert await remaining(app) == set()


async def test_a_failure_stops_its_key_and_only_confirmed_dead_letters_are_removed(app: Reliamq) -> None:
    await store_dead_letters(app, [letter(number, f"key {number % 2}") for number in range(40)])
    confirmed = set[int]()

    async def publish(message: Message) -> Confirmation:
        if message.id == "10":
            raise Unconfirmed(message.topic, message.id, "no answer")
        confirmation = await app.publish(message)
        confirmed.add(int(message.id))
        return confirmation

    async with app.backend.dead_letters() as store:
        with pytest.raises(Unconfirmed):
            await DeadLetterDesk(store, publish).replay(await scanned(app), together=True)

    assert {number for number in confirmed if number % 2 == 0} == {0, 2, 4, 6, 8}
    assert await remaining(app) == set(range(40)) - confirmed


async def test_without_together_a_failure_keeps_its_dead_letter_and_all_later_ones(app: Reliamq) -> None:
    await store_dead_letters(app, [letter(number, f"key {number % 2}") for number in range(20)])

    async def publish(message: Message) -> Confirmation:
        if message.id == "10":
            raise Unconfirmed(message.topic, message.id, "no answer")
        return await app.publish(message)

    async with app.backend.dead_letters() as store:
        with pytest.raises(Unconfirmed):
            await DeadLetterDesk(store, publish).replay(await scanned(app))

    assert await remaining(app) == set(range(10, 20))


@pytest.mark.parametrize("by", ["task", "scope"])
async def test_a_cancelled_replay_removes_the_confirmed_and_leaves_the_rest(app: Reliamq, by: str) -> None:
    await store_dead_letters(app, [letter(number, "key") for number in range(20)])
    scope = anyio.CancelScope()

    async def publish(message: Message) -> Confirmation:
        if message.id == "7":
            (task if by == "task" else scope).cancel()
            await anyio.sleep_forever()
        return await app.publish(message)

    async def replay() -> None:
        async with app.backend.dead_letters() as store:
            with scope:
                await DeadLetterDesk(store, publish).replay(await scanned(app), together=True)

    task = asyncio.create_task(replay())
    await asyncio.wait({task})

    assert task.cancelled() or scope.cancelled_caught
    assert await remaining(app) == set(range(7, 20))


async def test_an_error_of_the_progress_function_ends_the_replay(app: Reliamq) -> None:
    await store_dead_letters(app, [letter(number, "key") for number in range(5)])

    def fail(done: int) -> None:
        raise LookupError(done)

    async with app.dead_letters() as queue:
        with pytest.raises(LookupError):
            await queue.replay(await scanned(app), together=True, progress=fail)

    assert await remaining(app) == {1, 2, 3, 4}


async def test_a_dead_letter_without_a_handler_does_not_hold_back_the_others(app: Reliamq) -> None:
    unhandled = replace(letter(0), message=replace(letter(0).message, type="Refund"))
    await store_dead_letters(app, [unhandled, letter(1), letter(2)])

    async with app.dead_letters() as queue:
        with pytest.raises(Unroutable, match="2 replayed, 1 kept"):
            await queue.replay(await scanned(app))

    assert await remaining(app) == {0}


async def test_a_script_without_handlers_replays_with_a_warning(app: Reliamq, caplog: pytest.LogCaptureFixture) -> None:
    await store_dead_letters(app, [letter(1)])

    async with Reliamq(app.settings) as script, script.dead_letters() as queue:
        assert await queue.replay(await queue.list()) == 1

    assert "found no worker of group 'billing'" in caplog.text


async def test_naming_the_stopped_group_of_another_application_confirms_a_replay(app: Reliamq) -> None:
    other = Reliamq(app.settings)
    other.topic("orders", Order, groups=["mail"])
    await other.declare()
    await store_dead_letters(app, [replace(letter(1), group="mail")])

    async with app.dead_letters() as queue:
        assert await queue.replay(await queue.list(), to_group="mail") == 1


async def test_a_message_at_the_size_limit_is_replayed(app: Reliamq) -> None:
    largest = replace(letter(1).message, body=b" " * app.specs()[0].max_message_bytes)
    await store_dead_letters(app, [replace(letter(1), message=largest)])

    async with app.dead_letters() as queue:
        assert await queue.replay(await queue.list()) == 1


async def test_a_scan_continues_after_a_failed_request_and_repeats_nothing(app: Reliamq) -> None:
    await store_dead_letters(app, [letter(number) for number in range(501)])
    calls = itertools.count(1)

    class FailingOnce(PassingDeadLetters):
        async def find(self, **filters: Any) -> Any:
            if next(calls) == 2:
                raise BrokerUnavailable("the broker", "no answer in time")
            return await super().find(**filters)

    async with app.backend.dead_letters() as store:
        assert [len(page) async for page in DeadLetterDesk(FailingOnce(store), app.publish).scan()] == [500, 1]
