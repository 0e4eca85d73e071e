"""A worker keeps its connections and partitions while the broker is slow, frozen or at a limit."""

from __future__ import annotations

import asyncio
import logging

import pytest

from reliamq.spi import Ack
from reliamq_rabbitmq.consuming.probe import Probe
from reliamq_rabbitmq.consuming.queue_monitor import QueueMonitor
from reliamq_rabbitmq.wire.channel import Channel
from tests.backends.rabbitmq.conftest import LEASE, message, outcome_of, publishing, settings_for, take
from tests.backends.rabbitmq.test_sharing import TOPICS, backend, consuming, new_backend, proxy, publish  # noqa: F401
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq"), pytest.mark.usefixtures("backend")]


def count_calls(monkeypatch, owner, name):
    """Return a list that grows whenever an async method has returned."""
    method = getattr(owner, name)
    calls = []

    async def count(*arguments):
        await method(*arguments)
        calls.append(name)

    monkeypatch.setattr(owner, name, count)
    return calls


@pytest.fixture
def impatient_probes(monkeypatch):
    monkeypatch.setattr("reliamq_rabbitmq.consuming.probe.INTERVAL_SECONDS", 0.2)
    monkeypatch.setattr("reliamq_rabbitmq.consuming.probe.TIMEOUT_SECONDS", 0.2)
    monkeypatch.setattr("reliamq_rabbitmq.consuming.membership.ELECTION_SECONDS", 0)


@pytest.mark.full
async def test_groups_share_probes_until_one_is_not_confirmed(rabbitmq, proxy, monkeypatch, caplog):  # noqa: F811
    monkeypatch.setattr("reliamq_rabbitmq.consuming.probe.INTERVAL_SECONDS", 1)
    monkeypatch.setattr("reliamq_rabbitmq.consuming.probe.TIMEOUT_SECONDS", 1)
    monkeypatch.setattr("reliamq_rabbitmq.consuming.probe.GROUP_INTERVALS", 600)
    write_marker = Probe._write_marker
    events = []

    async def record_probe(*arguments):
        events.append("start")
        await write_marker(*arguments)
        events.append("end")

    monkeypatch.setattr(Probe, "_write_marker", record_probe)

    async with consuming(new_backend(rabbitmq, rabbitmq.proxied_url, heartbeat_seconds=600)):
        # The groups wake together, so their probes would overlap if each wrote its own
        await eventually(lambda: events[-8:] == ["start", "end"] * 4)

        proxy.freeze()
        await eventually(lambda: caplog.text.count("not ready") >= len(TOPICS))
        proxy.heal()


@pytest.mark.full
@pytest.mark.usefixtures("impatient_probes")
async def test_late_confirmations_cost_no_connection(rabbitmq, proxy, monkeypatch, caplog):  # noqa: F811
    worker = new_backend(rabbitmq, rabbitmq.proxied_url, request_timeout_seconds=5)
    async with consuming(worker) as handled:
        proxy.delay(0.15)
        probes = count_calls(monkeypatch, Probe, "_write_marker")
        await eventually(lambda: len(probes) > 20 * len(TOPICS))

        await publish(new_backend(rabbitmq))
        await eventually(lambda: set(handled) == set(TOPICS))

    assert "not ready" in caplog.text
    assert proxy.accepted == 2


@pytest.mark.full
@pytest.mark.usefixtures("impatient_probes")
async def test_a_worker_continues_where_it_was_after_the_only_node_was_frozen(rabbitmq, proxy, caplog):  # noqa: F811
    caplog.set_level(logging.DEBUG, "reliamq.rabbitmq")
    worker = new_backend(rabbitmq, rabbitmq.proxied_url, request_timeout_seconds=4, heartbeat_seconds=600)
    await publish(new_backend(rabbitmq))

    async with worker.subscription("a", "g", lease=LEASE) as consumer:
        (delivery,) = await take(consumer, 1)
        proxy.freeze()
        settling = asyncio.create_task(consumer.settle([Ack(delivery)]))
        await eventually(lambda: "no other node accepts a connection" in caplog.text or settling.done())

        proxy.heal()
        assert await settling == []
        await publish(new_backend(rabbitmq))
        (following,) = await take(consumer, 1)

    assert following.message.id != delivery.message.id
    assert "out of the group" not in caplog.text


@pytest.mark.full
async def test_a_publisher_keeps_its_connection_if_only_one_channel_is_silent(rabbitmq, proxy, topic, monkeypatch):  # noqa: F811
    on_confirm = Channel._on_confirm_frame
    silent = []

    async def drop_confirms_of_first_channel(channel, frame):
        if not silent:
            silent.append(channel)
        if channel is not silent[0]:
            await on_confirm(channel, frame)

    monkeypatch.setattr("reliamq_rabbitmq.wire.channel.SILENT_SECONDS", 6)
    async with publishing(settings_for(rabbitmq, rabbitmq.proxied_url)) as publisher:
        assert await outcome_of(publisher, message(topic, "before")) == "confirmed"
        connections = proxy.accepted

        monkeypatch.setattr(Channel, "_on_confirm_frame", drop_confirms_of_first_channel)
        delayed = asyncio.create_task(outcome_of(publisher, message(topic, "delayed", "a")))
        await eventually(lambda: silent)
        while not delayed.done():
            assert await outcome_of(publisher, message(topic, "other", "b")) == "confirmed"

        assert await delayed == "confirmed"
        assert silent[0].is_closed
        assert proxy.accepted == connections


async def test_a_worker_goes_on_at_its_users_channel_limit(rabbitmq, monkeypatch, caplog):
    monkeypatch.setattr("reliamq_rabbitmq.consuming.queue_monitor.CHECK_SECONDS", 0.1)
    checks = count_calls(monkeypatch, QueueMonitor, "_check")

    with rabbitmq.user() as user:
        async with consuming(new_backend(rabbitmq, rabbitmq.url_as(user))) as handled:
            await publish(new_backend(rabbitmq))
            await eventually(lambda: len(handled) == len(TOPICS))

            rabbitmq.call(f"user-limits/{user}/max-channels", "PUT", {"value": 1})
            rabbitmq.synchronize()
            checks.clear()
            await eventually(lambda: len(checks) >= 3 or "out of the group" in caplog.text)

            assert "out of the group" not in caplog.text
            await publish(new_backend(rabbitmq))
            await eventually(lambda: len(handled) == 2 * len(TOPICS))
            rabbitmq.call(f"user-limits/{user}/max-channels", "DELETE")
