"""Only a few partitions fetch their backlogs at a time."""

import asyncio
from contextlib import aclosing

import pytest

from reliamq.backends import open_backend
from reliamq.logkit import Record
from reliamq.runtime.read_ahead import Account, Budget
from reliamq_nats import records
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("nats"), pytest.mark.full]


async def test_a_consumer_does_not_expire_while_it_waits_for_other_backlogs(nats, monkeypatch):
    monkeypatch.setattr(records, "MAX_BACKLOG_PULLS", 0)
    consumers = []
    pull = records.Reader._pull

    async def record_pull(reader, stream, name, *limits):
        consumers.append(name)
        return await pull(reader, stream, name, *limits)

    monkeypatch.setattr(records.Reader, "_pull", record_pull)
    body = bytes(2 * records.FIRST_PULL_BYTES)

    async with aclosing(open_backend(nats.url, {"nats": nats.options}).make_log()) as log:
        await log.create(["orders"])
        await log.append("orders", [Record(0, None, {}, body)])
        reading = asyncio.create_task(log.fast_paths.read("orders", 0, 0, Account(Budget(2**24)), None))
        await eventually(lambda: (len(consumers) - 2) * records.KEEPALIVE_SECONDS > records.INACTIVE_SECONDS)

        log._reader._backlog_pulls.release()

        assert [record.body for record in await reading] == [body]
        assert len(set(consumers)) == 1
