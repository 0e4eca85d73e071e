"""Startup and readiness of an application with many topics."""

import logging
import uuid

import pytest

from reliamq import Reliamq, Settings
from reliamq.telemetry.registry import metrics_registry
from reliamq_embedded.status import EmbeddedStatus
from reliamq_embedded.storage import EmbeddedStorage
from tests.support.outbox import running
from tests.support.tenants import Order
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

TOPICS = 30


@pytest.fixture
def app():
    async def handle(order: Order) -> None:
        pass

    app = Reliamq(Settings(broker=f"memory://{uuid.uuid4().hex}"))
    for number in range(TOPICS):
        app.handler(app.topic(f"orders-{number}", Order), group="books", effects="repeatable")(handle)
    return app


async def test_a_long_declaration_shows_progress(app, caplog, monkeypatch):
    declare = EmbeddedStorage.declare

    async def declare_slowly(storage, topics):
        await eventually(lambda: caplog.text.count("s so far") >= 2)
        return await declare(storage, topics)

    monkeypatch.setattr(EmbeddedStorage, "declare", declare_slowly)
    monkeypatch.setattr("reliamq.runtime.progress.INTERVAL_SECONDS", 0.01)
    caplog.set_level(logging.INFO, "reliamq")

    async with app:
        assert "step 1 of 2: declaring the topics" in caplog.text


async def test_readiness_reads_one_topic_until_metrics_need_them_all(app, monkeypatch):
    read = EmbeddedStatus.read
    sizes = []

    async def record(status, topics):
        sizes.append(len(topics))
        return await read(status, topics)

    monkeypatch.setattr(EmbeddedStatus, "read", record)
    monkeypatch.setattr(metrics_registry, "enabled", False)
    monkeypatch.setattr("reliamq.monitoring.gauges.POLL_INTERVAL_SECONDS", 0.01)
    app.health()  # starts the monitoring

    async with app, running(app.run_worker):
        await eventually(lambda: app.health().ready)
        await eventually(lambda: sizes[-3:] == [1] * 3)

        metrics_registry.enabled = True
        await eventually(lambda: sizes[-3:] == [TOPICS] * 3)
