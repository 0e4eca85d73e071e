"""Several processes may create the same streams at once (S1)."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

import pytest
from nats.aio.client import Client

from reliamq.backends import open_backend
from reliamq.spi import GroupSpec, TopicSpec
from reliamq_nats.notes import NOTE_PREFIX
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


async def test_a_write_is_repeated_if_the_server_does_not_know_the_new_stream_yet(nats, monkeypatch):
    backend = open_backend(f"{nats.url}?replicas={len(nats.servers)}")
    publish = Client.publish
    writes = []

    async def leave_first_write_without_responders(client, subject, *arguments, **options):
        if subject.startswith(NOTE_PREFIX):
            writes.append(subject)
            subject = "absent" if len(writes) == 1 else subject
        await publish(client, subject, *arguments, **options)

    monkeypatch.setattr(Client, "publish", leave_first_write_without_responders)
    async with backend.storage() as storage:
        await storage.declare([TopicSpec("orders", groups=(GroupSpec("billing"),))])

    assert writes[0] == writes[1]
    assert (await backend.list_groups(["orders"]))["orders"].names == {"billing"}


async def test_metadata_can_be_read_while_another_process_creates_its_stream(nats):
    backend = open_backend(f"{nats.url}?replicas={len(nats.servers)}")

    async def read_until_written(metadata):
        while not (entries := await metadata.read()):
            await asyncio.sleep(0.001)
        return entries

    async with backend.metadata() as reader, backend.metadata() as writer:
        assert await reader.read() == {}
        entries, _ = await asyncio.gather(read_until_written(reader), writer.write("plan", b"new", revision=0))

    assert entries["plan"].value == b"new"


async def test_a_request_that_is_dropped_during_the_first_election_is_repeated(nats, monkeypatch):
    backend = open_backend(f"{nats.url}?replicas={len(nats.servers)}")
    publish = Client.publish

    async def drop_request(client, *arguments, **options):
        monkeypatch.setattr(Client, "publish", publish)

    async with backend.metadata() as reader, backend.metadata() as writer:
        assert await reader.read() == {}
        assert await writer.write("plan", b"new", revision=0)
        monkeypatch.setattr(Client, "publish", drop_request)

        assert (await reader.read())["plan"].value == b"new"
