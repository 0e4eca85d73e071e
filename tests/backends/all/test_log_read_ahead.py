"""The log-based brokers read ahead only as far as the process's budget allows (C10)."""

import time

import pytest

from reliamq.backends import open_backend
from reliamq.logkit.partition import Partition
from reliamq.runtime import read_ahead
from reliamq.testing.harness import Stage
from tests.support.many_topics import consuming, declare_topics
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.server]

TOPICS = 4
MESSAGES = 20
MESSAGE_BYTES = 50_000


@pytest.mark.parametrize("budget", [MESSAGE_BYTES // 2, 20 * MESSAGE_BYTES])
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in ("nats", "postgresql")]
)
async def test_a_backlog_on_all_topics_is_handled_in_order_within_the_budget(name, budget, request, monkeypatch):
    shared = read_ahead.Budget(budget)
    monkeypatch.setattr("reliamq.logkit.partition.buffer_account", lambda: read_ahead.Account(shared))
    used = []
    fetched = Partition.fetched

    def record_usage(*arguments):
        fetched(*arguments)
        used.append(shared.used)

    monkeypatch.setattr(Partition, "fetched", record_usage)
    server = request.getfixturevalue(name)
    backend = open_backend(server.url, {name: server.options})
    specs = await declare_topics(backend, TOPICS, partitions=1)
    stages = [Stage(lambda: backend, spec.name) for spec in specs]
    sent = [stage.message(bytes(MESSAGE_BYTES)) for stage in stages for _ in range(MESSAGES)]
    async with backend.publisher() as publisher:
        await publisher.send(sent, deadline=time.monotonic() + TIMEOUT_SECONDS)

    async with consuming(backend, specs) as handled:
        await eventually(lambda: len(handled) >= len(sent))

    assert sorted(handled, key=lambda message: message.topic) == sent
    assert max(used) <= 1.25 * budget + TOPICS * sent[0].size
    assert (shared.used, shared.accounts) == (0, 0)
