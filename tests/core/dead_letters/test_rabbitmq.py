"""RabbitMQ's dead letters are read in portions, by one reader at a time (C5)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import aclosing

import pytest

from reliamq import Reliamq
from tests.core.dead_letters.many import bury, letter, make_app, scanned
from tests.support.servers.rabbitmq import RabbitmqCluster

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]


@pytest.fixture
def app(rabbitmq: RabbitmqCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Reliamq]:
    monkeypatch.setattr("reliamq_rabbitmq.wire.segmented_journal.SEGMENT_SIZE", 20)
    with rabbitmq.virtual_host() as host:
        yield make_app(f"{rabbitmq.url}/{host}")


async def test_readers_that_wait_get_all_portions_and_the_oldest_stay_first_after_a_reader_left(app: Reliamq) -> None:
    await bury(app, [letter(number) for number in range(300)])

    assert [len(each) for each in await asyncio.gather(*(scanned(app) for _ in range(4)))] == [300] * 4

    async with app.dead_letters() as desk:
        async with aclosing(desk.scan()) as pages:
            await anext(pages)
        assert [one.message.id for one in await desk.list(limit=3)] == ["0", "1", "2"]
        assert await desk.drop((await scanned(app))[::2]) == 150
    assert [int(one.message.id) for one in await scanned(app)] == [*range(1, 300, 2)]


async def test_removing_a_few_behind_many_others_leaves_the_others(app: Reliamq) -> None:
    records = [letter(number) for number in range(700)]
    await bury(app, records)

    async with app.dead_letters() as desk:
        assert await desk.drop(records[600::2]) == 50

    assert [int(one.message.id) for one in await scanned(app)] == [*range(600), *range(601, 700, 2)]
