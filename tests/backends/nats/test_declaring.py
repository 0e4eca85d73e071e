"""Several processes may create the same streams at once (S1)."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from nats.aio.client import Client

from reliamq.backends import open_backend
from reliamq.spi import GroupSpec, TopicSpec
from tests.support.servers.cluster import Cluster

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("nats")]


async def test_a_process_waits_for_a_stream_that_another_is_creating(
    nats: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend = open_backend(f"{nats.url}?replicas={len(nats.servers)}")
    publish = Client.publish
    requests = Counter[str]()

    async def hide_streams_at_first(client: Client, subject: str, *arguments: Any, **options: Any) -> None:
        requests[subject] += 1
        is_hidden = "STREAM.INFO" in subject and requests[subject] <= 2
        await publish(client, f"{subject}-absent" if is_hidden else subject, *arguments, **options)

    async with backend.storage() as storage:
        await storage.declare([TopicSpec("orders", groups=(GroupSpec("billing"),))])
        monkeypatch.setattr(Client, "publish", hide_streams_at_first)
        await storage.declare([TopicSpec("orders", groups=(GroupSpec("ledger"),))])

    assert (await backend.list_groups(["orders"]))["orders"].names == {"billing", "ledger"}
