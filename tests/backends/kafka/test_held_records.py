"""A record of an external topic waits for its schema, and is neither skipped nor given another key. No server."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from aiokafka import TopicPartition

from reliamq.spi import Foreign, Message
from reliamq_kafka.consuming import external, membership
from reliamq_kafka.consuming.external import ExternalMembership
from reliamq_kafka.settings import read_settings
from reliamq_kafka.wire.progress import PartitionProgress
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
LOGS = {0: [b"known a", b"new b", b"known c", b"known d"], 1: [b"known e", b"known f", b"known g", b"known h"]}
"""The values in each partition: a schema, and the key that only this schema can read."""


class Consumer:
    """Stands in for the client and for the registry, and runs the real fetch loop of a membership."""

    def __init__(self) -> None:
        self.positions = dict.fromkeys(LOGS, 0)
        self.should_fetch: dict[int, bool] = {}
        self.registry_is_up = asyncio.Event()
        self.waiting = 0
        self.is_done = False
        self._schemas = {b"known"}

        reader = Foreign(self._read, plain=True, is_prepared=self._is_prepared, prepare=self._prepare)
        admin: Any = SimpleNamespace(commits=self._commits)
        self.member = ExternalMembership(admin, read_settings("kafka://127.0.0.1:1", {}), "t", "g", reader)
        self.member._listener.consumer = self
        self.member.windows |= {number: self.member._new_window(number, PartitionProgress(0, 0, 0)) for number in LOGS}

    async def _commits(self, *arguments: object, stable: bool = False) -> dict[int, tuple[int, str]]:
        return dict.fromkeys(LOGS, (0, ""))

    def _is_prepared(self, message: Message) -> bool:
        return message.body.split()[0] in self._schemas

    def _read(self, message: Message) -> Message:
        return replace(message, key=message.body.split()[1]) if self._is_prepared(message) else message

    async def _prepare(self, message: Message) -> None:
        self.waiting += 1
        try:
            await self.registry_is_up.wait()
        finally:
            self.waiting -= 1
        self._schemas.add(message.body.split()[0])

    def seek(self, part: TopicPartition, offset: int) -> None:
        self.positions[part.partition] = offset

    async def fetch(self, *arguments: object) -> dict[TopicPartition, list[Any]]:
        await asyncio.sleep(0.001)
        fetched: dict[TopicPartition, list[Any]] = {}
        for number in [number for number in LOGS if self.should_fetch.get(number)]:
            part = TopicPartition("t", number)
            start = self.positions[number]
            for offset, value in enumerate(LOGS[number][start : start + 3], start):
                record = SimpleNamespace(offset=offset, timestamp=0, key=b"of the record", value=value, headers=[])
                fetched.setdefault(part, []).append(record)
                self.positions[number] = offset + 1
        return fetched

    def keys(self, number: int) -> bytes:
        entries = sorted(self.member.windows[number].entries())
        return b"".join(entry.key or b"?" for entry in entries)


@pytest.fixture
async def consumer(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Consumer]:
    fake = Consumer()

    async def do_nothing() -> None: ...

    monkeypatch.setattr(external, "observe_offset_resets", lambda *_: None)
    monkeypatch.setattr(membership, "generation_of", lambda _: 1)
    monkeypatch.setattr(membership, "member_id_of", lambda _: "member")
    monkeypatch.setattr(membership, "coordinator_connection", lambda _: None)
    monkeypatch.setattr(membership, "fetch", fake.fetch)
    monkeypatch.setattr(membership, "pause_and_resume", lambda _, topic, wanted: fake.should_fetch.update(wanted))
    monkeypatch.setattr(
        membership, "known_positions", lambda _, parts: {part: fake.positions[part.partition] for part in parts}
    )
    monkeypatch.setattr(fake.member, "is_idle", lambda: fake.is_done)
    monkeypatch.setattr(fake.member, "_check_for_rollback", do_nothing)
    monkeypatch.setattr(fake.member.commits, "wrote", lambda *_: True)

    unlimited = SimpleNamespace(admit=lambda _, records: records, update=lambda **_: None, restart=lambda: None)
    fetching = asyncio.create_task(fake.member._fetch_until_idle(fake, unlimited))
    await eventually(lambda: fetching.done() or (fake.keys(1) == b"efgh" and fake.waiting == 1))
    yield fake

    fake.is_done = True
    await fetching
    assert fake.waiting == 0


async def test_a_missing_schema_blocks_only_the_rest_of_its_partition(consumer: Consumer) -> None:
    assert (consumer.keys(0), consumer.member.windows[0].position, consumer.should_fetch[0]) == (b"a", 1, False)


async def test_held_records_get_their_keys_when_the_schema_arrives(consumer: Consumer) -> None:
    consumer.registry_is_up.set()

    await eventually(lambda: consumer.keys(0) == b"abcd")


async def test_held_records_are_fetched_again_after_a_rebalance(consumer: Consumer) -> None:
    consumer.member.on_assigned(consumer.member._listener, set(LOGS))
    await eventually(lambda: not consumer.member.rebalancing and consumer.positions[0] == 4 and consumer.waiting == 1)
    assert (consumer.keys(0), consumer.member.windows[0].position) == (b"a", 1)

    consumer.registry_is_up.set()
    await eventually(lambda: consumer.keys(0) == b"abcd")
