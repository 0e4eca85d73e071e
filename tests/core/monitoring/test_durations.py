"""Durations of failed operations carry `error.type`, as OpenTelemetry's conventions require."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from uuid import uuid4

import pytest
from pydantic import BaseModel

from reliamq import Backoff, Rejected, Reliamq, Settings
from reliamq.telemetry import names
from reliamq.telemetry.registry import metrics_registry
from tests.support.broker_app import running_worker
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


class Job(BaseModel):
    pass


@pytest.fixture(autouse=True)
def _enable_metrics(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics_registry, "enabled", True)


def counts_by_error(metric: names.Metric, topic: str) -> dict[str | None, float]:
    return {
        dict(labels).get(names.ERROR): values[-2]
        for (name, labels), values in metrics_registry.read().items()
        if name == metric.name and (names.TOPIC, topic) in labels
    }


async def test_durations_are_split_by_the_type_of_error() -> None:
    app = Reliamq(Settings(broker=f"memory://{uuid4()}"))
    jobs = app.topic(f"test-{uuid4()}", Job, max_message_bytes=100)
    errors = [KeyError(), KeyError(), TimeoutError()]

    @app.handler(jobs, group="g", effects="repeatable", concurrency=1, retry=Backoff(attempts=5, first=timedelta(0)))
    async def handle(job: Job) -> None:
        if errors:
            raise errors.pop()

    async with app, running_worker(app):
        await jobs.publish(Job())
        with pytest.raises(Rejected):
            await app.publish(replace(jobs.message(Job()), body=b" " * 200))
        await eventually(lambda: sum(counts_by_error(names.PROCESS_TIME, jobs.name).values()) == 4)

    assert counts_by_error(names.SEND_TIME, jobs.name) == {None: 1, "Rejected": 1}
    assert counts_by_error(names.PROCESS_TIME, jobs.name) == {None: 1, "KeyError": 2, "TimeoutError": 1}
