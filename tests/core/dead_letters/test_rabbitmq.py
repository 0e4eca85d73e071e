"""RabbitMQ's dead letters are read in segments, by one reader at a time (C5)."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import pytest

from reliamq import Reliamq
from tests.core.dead_letters.many import letter, make_app, scanned, store_dead_letters
from tests.support.brokers import on_rabbitmq
from tests.support.servers.rabbitmq import RabbitmqCluster

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.xdist_group("rabbitmq")]


@pytest.fixture
def app(rabbitmq: RabbitmqCluster, monkeypatch: pytest.MonkeyPatch) -> Reliamq:
    monkeypatch.setattr("reliamq_rabbitmq.wire.segmented_journal.SEGMENT_SIZE", 20)
    return make_app(on_rabbitmq(rabbitmq).url_with(request_timeout_seconds=60))


async def test_concurrent_readers_get_all_segments_and_an_aborted_scan_keeps_the_order(app: Reliamq) -> None:
    await store_dead_letters(app, [letter(number) for number in range(300)])

    assert [len(records) for records in await asyncio.gather(*(scanned(app) for _ in range(4)))] == [300] * 4

    async with app.dead_letters() as dead_letters:
        async with aclosing(dead_letters.scan()) as pages:
            await anext(pages)
        assert [record.message.id for record in await dead_letters.list(limit=3)] == ["0", "1", "2"]
        assert await dead_letters.drop((await scanned(app))[::2]) == 150
    assert [int(record.message.id) for record in await scanned(app)] == [*range(1, 300, 2)]


async def test_removing_dead_letters_from_late_segments_keeps_all_others(app: Reliamq) -> None:
    records = [letter(number) for number in range(700)]
    await store_dead_letters(app, records)

    async with app.dead_letters() as dead_letters:
        assert await dead_letters.drop(records[600::2]) == 50

    assert [int(record.message.id) for record in await scanned(app)] == [*range(600), *range(601, 700, 2)]
