"""A slow broker gets fewer requests, and not more."""

from __future__ import annotations

import asyncio
import time
from collections import Counter

import pytest
from aiokafka.conn import AIOKafkaConnection

from reliamq.spi import Confirmation, Rejection, RejectionReason
from reliamq_kafka.backend import KafkaBackend
from tests.backends.kafka.conftest import message
from tests.backends.kafka.test_many_topics import consuming, declare
from tests.backends.kafka.test_membership import publish
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka"), pytest.mark.full]


class SlowResponses:
    """Delays the responses to some kinds of requests, and counts all responses."""

    def __init__(self):
        self.seconds = {}
        self.counts = Counter()

    async def deliver(self, name, response):
        result = await response
        await asyncio.sleep(self.seconds.get(name, 0))
        self.counts[name] += 1
        return result


@pytest.fixture
def responses(monkeypatch):
    send = AIOKafkaConnection.send
    slow = SlowResponses()

    def send_slowly(connection, request, expect_response=True):
        return slow.deliver(type(request).__name__, send(connection, request, expect_response))

    monkeypatch.setattr(AIOKafkaConnection, "send", send_slowly)
    return slow


async def test_slow_fetches_cause_no_check_for_truncation(kafka, responses, monkeypatch):
    backend = KafkaBackend(kafka.url, kafka.options)
    (spec,) = await declare(backend, 1)
    checks = []

    async def record_check(admin, log, anchor):
        checks.append(anchor)
        return False

    async with consuming(backend, [spec]) as handled:
        await publish(backend.settings, spec.name, 1)
        await eventually(lambda: handled)
        monkeypatch.setattr("reliamq_kafka.wire.truncation.has_lost", record_check)
        responses.seconds = {"FetchRequest": 2, "_SessionFetch": 2}

        for total in (2, 3, 4):
            await publish(backend.settings, spec.name, 1)
            await eventually(lambda total=total: len(handled) == total)

    assert checks == []


async def test_slow_heartbeats_are_sent_less_often_and_reported(kafka, responses, monkeypatch, caplog):
    monkeypatch.setattr("reliamq_kafka.consuming.quiet.QUIET_SECONDS", 3600)  # so that the fetches keep their pace
    monkeypatch.setattr("reliamq_kafka.consuming.heartbeats._warnings.admit", lambda _: True)
    backend = KafkaBackend(kafka.url, kafka.options)
    (spec,) = await declare(backend, 1)

    async with consuming(backend, [spec]) as handled:
        responses.seconds = {"HeartbeatRequest": 0.3}
        await eventually(lambda: "answers slowly" in caplog.text)
        responses.counts.clear()
        await eventually(lambda: responses.counts["HeartbeatRequest"] >= 3)
        assert responses.counts["FetchRequest"] > 2 * responses.counts["HeartbeatRequest"]  # usually they are equal

        await publish(backend.settings, spec.name, 1)
        await eventually(lambda: handled)


async def test_a_slow_lookup_of_one_topic_does_not_hold_up_the_other_topics_of_its_batch(kafka, responses):
    backend = KafkaBackend(kafka.url, kafka.options)
    known, new = await declare(backend, 2)

    async with backend.publisher() as publisher:

        async def send(batch, seconds=TIMEOUT_SECONDS):
            return await publisher.send(batch, deadline=time.monotonic() + seconds, chained=True)

        await send([message(known.name, "first", "key")])
        responses.seconds = {"DescribeConfigsRequest": 12}
        waiting = [message(new.name, text, "key") for text in ("one", "two")]
        first, other, second = await send([waiting[0], message(known.name, "second", "key"), waiting[1]], seconds=10)

        assert isinstance(other, Confirmation)
        assert isinstance(first, Rejection)
        assert (first.reason, second.reason) == (RejectionReason.UNAVAILABLE, RejectionReason.BEHIND)

        responses.seconds = {}
        assert {type(outcome) for outcome in await send(waiting)} == {Confirmation}
