"""The application's sampler decides about every span, and sees its attributes."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

pytestmark = pytest.mark.full

PROGRAM = """
import anyio, json, sys
from opentelemetry import propagate, trace
from opentelemetry.sdk.trace import TracerProvider, export
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import *
from pydantic import BaseModel
from reliamq import Reliamq, Settings, outbox

class ByTopic(Sampler):
    def should_sample(self, parent_context, trace_id, name, kind=None, attributes=None, links=None, trace_state=None):
        asked[name.split()[0] + " " + kind.name] = dict(attributes or {})
        wanted = (attributes or {}).get("messaging.destination.name") == "orders"
        return SamplingResult(Decision.RECORD_AND_SAMPLE if wanted else Decision.DROP)

    def get_description(self):
        return "ByTopic"

asked = {}
provider = TracerProvider(eval(sys.argv[1]))
exporter = InMemorySpanExporter()
provider.add_span_processor(export.SimpleSpanProcessor(exporter))
trace.set_tracer_provider(provider)

class Order(BaseModel): ...
app = Reliamq(Settings(broker="memory://", database="sqlite:///shop.db"))
orders = app.topic("orders", Order)
handled = []

@app.handler(orders, group="g", effects="repeatable")
async def handle(order: Order):
    handled.append(order)
    if len(handled) == 3:
        stop.set()

async def main():
    global stop
    stop = anyio.Event()
    unsampled = {"traceparent": "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00"}
    async with app, anyio.create_task_group() as tasks:
        await orders.publish(Order(), id="root")
        with trace.use_span(trace.get_current_span(propagate.extract(unsampled))):
            await orders.publish(Order(), id="unsampled parent")
        async with app.transaction() as session:
            outbox.add(session, orders, Order(), id="unsampled header", headers=unsampled)
        tasks.start_soon(app.run_relay, stop)
        tasks.start_soon(app.run_worker, stop)

anyio.run(main)
spans = [[span.attributes["messaging.message.id"], span.name.split()[0]] for span in exporter.get_finished_spans()]
print(json.dumps({"spans": spans, "asked": asked}))
"""
ALL_SPANS = {
    ("root", "send"),
    ("root", "process"),
    ("unsampled parent", "send"),
    ("unsampled parent", "process"),
    ("unsampled header", "create"),
    ("unsampled header", "send"),
    ("unsampled header", "process"),
}


def run_with(sampler: str, folder: Path) -> dict[str, Any]:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, sampler],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=PROGRAM_TIMEOUT_SECONDS,
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.parametrize("sampler", ["ALWAYS_ON", "ParentBased(ALWAYS_ON, remote_parent_not_sampled=ALWAYS_ON)"])
def test_a_sampler_may_take_messages_that_are_flagged_as_unsampled(sampler: str, tmp_path: Path) -> None:
    assert set(map(tuple, run_with(sampler, tmp_path)["spans"])) == ALL_SPANS


def test_a_sampler_sees_the_attributes_of_each_span(tmp_path: Path) -> None:
    found = run_with("ByTopic()", tmp_path)

    assert set(map(tuple, found["spans"])) == ALL_SPANS
    assert found["asked"]["process CONSUMER"]["messaging.consumer.group.name"] == "g"
    for attributes in found["asked"].values():
        assert {"messaging.system", "messaging.operation.name", "messaging.operation.type"} <= attributes.keys()
