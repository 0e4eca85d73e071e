"""A commit of another process wakes only the consumers that have messages."""

import sqlite3
from collections import Counter
from contextlib import closing

import pytest

from reliamq_embedded import subscription
from reliamq_embedded.backend import EmbeddedBackend
from tests.backends.embedded.conftest import message, publish
from tests.support.many_topics import consuming, declare_topics
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


async def test_a_commit_of_another_connection_does_not_wake_a_quiet_topic(file_url, tmp_path, monkeypatch):
    polls = Counter()
    seconds_until_ready = subscription.seconds_until_ready

    def count_poll(connection, member, now):
        polls[member.topic] += 1
        return seconds_until_ready(connection, member, now)

    monkeypatch.setattr(subscription, "seconds_until_ready", count_poll)
    backend = EmbeddedBackend(file_url)
    busy, quiet = await declare_topics(backend, 2)

    async with consuming(backend, [busy, quiet]) as handled, backend.publisher() as publisher:
        await publish(publisher, message(topic=busy.name))
        await eventually(lambda: handled and polls[quiet.name])

        with closing(sqlite3.connect(tmp_path / "broker.db", isolation_level=None)) as other:
            for _ in range(5):
                handled.clear()
                other.execute(
                    "UPDATE group_ SET cursor = cursor - 1 WHERE topic_id = (SELECT id FROM topic WHERE name = ?)",
                    [busy.name],
                )
                await eventually(lambda: handled)

    assert polls[quiet.name] < 5
