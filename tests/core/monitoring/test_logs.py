"""Every line that a handler logs names its message."""

from __future__ import annotations

import json
import logging

import pytest

from reliamq import Reliamq, Settings
from reliamq.telemetry import MessageFilter, TextFormatter
from tests.core.monitoring.conftest import TARGET, Service
from tests.core.monitoring.service import Job
from tests.support.local_app import working
from tests.support.waiting import eventually, wait_until

TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"


@pytest.mark.full
def test_json_logs_have_the_message_context_and_omit_repeated_tracebacks(service: Service) -> None:
    service.publish(Job(number=1, action="fail"), traceparent=f"00-{TRACE}-00f067aa0ba902b7-01")
    with service.running("run", "--log-format", "json") as run:
        wait_until(lambda: "next: dead letter" in run.log.read_text())

    lines = [json.loads(line) for line in run.log.read_text().splitlines()]
    context = {"message_id": "job-1", "topic": "jobs", "group": "g", "trace_id": TRACE}
    handler_lines = [line for line in lines if line["logger"] == "tests.service"]
    assert [(line["message"], line["attempt"]) for line in handler_lines] == [
        (text, attempt) for attempt in (1, 2) for text in ("about to fail", "also from a thread")
    ]
    assert all(context.items() <= line.items() for line in handler_lines)
    assert handler_lines[0]["customer"] == "{1: nan}"
    first, second, last = (line for line in lines if line["logger"] == "reliamq.consuming")
    assert first["exception"].endswith("KeyError: 'no such account'")
    assert ("exception" in second, second["message"].endswith("failure 2 of this kind")) == (False, True)
    assert (context | {"level": "error", "attempt": 2}).items() <= last.items()
    assert last["exception"].endswith("KeyError: 'no such account'")
    assert [line["message"][:7] for line in lines[-2:]] == ["stoppin", "stopped"]
    assert "message_id" not in lines[-1]

    shown = service.reliamq("dead-letters", "show", "job-1", "--app", TARGET)
    assert json.loads(shown.stdout)["trace_id"] == TRACE


@pytest.mark.anyio
async def test_a_synchronous_handler_logs_its_message_context_with_custom_logging(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(caplog.handler, "filters", [MessageFilter()])
    monkeypatch.setattr(caplog.handler, "formatter", TextFormatter())
    app = Reliamq(Settings(broker="memory://logs"))
    jobs = app.topic("jobs", Job)

    @app.handler(jobs, group="g", effects="repeatable")
    def work(job: Job) -> None:
        logging.getLogger("mine").warning("at work", extra={"topic": "its\nown"})

    async with working(app):
        await jobs.publish(Job(number=1), id="job-1", headers={"traceparent": "invalid"})
        await eventually(lambda: "at work" in caplog.text)
        logging.getLogger("mine").warning("outside")

    assert "WARNING mine: at work [message_id=job-1 topic='its\\nown' group=g attempt=1]\n" in caplog.text
    assert "WARNING mine: outside\n" in caplog.text
