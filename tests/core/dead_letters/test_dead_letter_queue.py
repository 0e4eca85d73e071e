"""What the desk promises on any backend: scans, the order of a replay, its progress, its failure and its end (C5)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import anyio
import pytest

from reliamq import Reliamq
from reliamq.consuming import DeadLetterDesk
from reliamq.spi import Confirmation, Message, Unconfirmed
from reliamq.testing.faults import PassingDeadLetters
from tests.core.dead_letters.many import bury, letter, make_app, scanned

pytestmark = pytest.mark.anyio


@pytest.fixture
async def app(tmp_path: Path) -> AsyncIterator[Reliamq]:
    app = make_app(f"embedded:///{tmp_path}/broker.db")
    await app.declare()
    async with app:
        yield app


async def left_in(app: Reliamq) -> set[int]:
    return {int(one.message.id) for one in await scanned(app)}


async def test_a_store_without_pages_is_scanned_and_emptied_with_progress(app: Reliamq) -> None:
    await bury(app, [letter(number) for number in range(1200)])
    told = list[int]()
    async with app.backend.dead_letters() as store:
        desk = DeadLetterDesk(PassingDeadLetters(store), app.publish)
        pages = [page async for page in desk.scan()]
        assert [len(page) for page in pages] == [500, 500, 200]
        assert await desk.drop([one for page in pages for one in page], progress=told.append) == 1200

    assert told == [500, 1000, 1200]
    assert await left_in(app) == set()


async def test_a_replay_sends_keys_side_by_side_and_each_key_in_order(app: Reliamq) -> None:
    await bury(app, [letter(number, f"key {number % 3}") for number in range(30)])
    all_keys, sent, told = asyncio.Barrier(3), list[int](), list[int]()

    async def publish(message: Message) -> Confirmation:
        await all_keys.wait()
        sent.append(int(message.id))
        return await app.publish(message)

    async with app.backend.dead_letters() as store:
        assert (
            await DeadLetterDesk(store, publish).replay(await scanned(app), together=True, progress=told.append) == 30
        )

    assert [[one for one in sent if one % 3 == key] for key in range(3)] == [[*range(key, 30, 3)] for key in range(3)]
    assert told == [*range(1, 31)]
    assert await left_in(app) == set()


async def test_nothing_of_a_key_is_sent_behind_a_failure_and_only_the_confirmed_are_removed(app: Reliamq) -> None:
    await bury(app, [letter(number, f"key {number % 2}") for number in range(40)])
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

    assert {one for one in confirmed if one % 2 == 0} == {0, 2, 4, 6, 8}
    assert await left_in(app) == set(range(40)) - confirmed


async def test_without_together_a_failure_keeps_its_dead_letter_and_all_later_ones(app: Reliamq) -> None:
    await bury(app, [letter(number, f"key {number % 2}") for number in range(20)])

    async def publish(message: Message) -> Confirmation:
        if message.id == "10":
            raise Unconfirmed(message.topic, message.id, "no answer")
        return await app.publish(message)

    async with app.backend.dead_letters() as store:
        with pytest.raises(Unconfirmed):
            await DeadLetterDesk(store, publish).replay(await scanned(app))

    assert await left_in(app) == set(range(10, 20))


@pytest.mark.parametrize("by", ["task", "scope"])
async def test_a_cancelled_replay_removes_the_confirmed_and_leaves_the_rest(app: Reliamq, by: str) -> None:
    await bury(app, [letter(number, "key") for number in range(20)])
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
    assert await left_in(app) == set(range(7, 20))


async def test_an_error_of_the_progress_function_ends_the_replay(app: Reliamq) -> None:
    await bury(app, [letter(number, "key") for number in range(5)])

    def tell(done: int) -> None:
        raise LookupError(done)

    async with app.dead_letters() as desk:
        with pytest.raises(LookupError):
            await desk.replay(await scanned(app), together=True, progress=tell)

    assert await left_in(app) == {1, 2, 3, 4}
