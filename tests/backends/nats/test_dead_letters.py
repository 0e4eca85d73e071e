"""A replay of dead letters on NATS survives a request that times out (C5)."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from nats.aio.client import Client

from tests.core.dead_letters.many import Order, letter, store_dead_letters
from tests.support.broker_app import make_app
from tests.support.brokers import on_nats
from tests.support.servers.cluster import Cluster
from tests.support.tiers import full

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("nats")]


@pytest.mark.parametrize("request_name", ["STREAM.MSG.DELETE", *full("STREAM.MSG.GET", "reliamq.topic.orders")])
async def test_a_replay_continues_after_a_timeout(
    nats: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request_name: str
) -> None:
    app = make_app(on_nats(nats), tmp_path, partitions=1)
    app.topic("orders", Order, groups=["billing"])
    publish = Client.publish
    timed_out: list[str] = []

    async def time_out_once(client: Client, subject: str, *arguments: Any, **options: Any) -> None:
        if request_name in subject and not timed_out:
            timed_out.append(subject)
            raise TimeoutError
        await publish(client, subject, *arguments, **options)

    async with app, app.dead_letters() as queue:
        await store_dead_letters(app, [letter(number) for number in range(3)])
        monkeypatch.setattr(Client, "publish", time_out_once)

        records = [record async for page in queue.scan() for record in page]
        assert await queue.replay(records, together=True) == 3

        assert timed_out
        assert await queue.list() == []
        assert [group.unfinished for group in (await app.status()).groups] == [3]
