"""Traces and metrics, as OpenTelemetry's SDK exports them."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.core.monitoring.conftest import Service
from tests.core.monitoring.service import Job
from tests.support.broker_app import Broker
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.support.waiting import wait_until

ID = "messaging.message.id"
OUTCOME = "reliamq.outcome"


def run_traced(service: Service, **variables: str) -> dict[str, Any]:
    command = [sys.executable, "-m", "tests.core.monitoring.traced"]
    environment = service.environment | variables
    done = subprocess.run(
        command, cwd=service.folder, env=environment, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS
    )
    assert done.returncode == 0, done.stderr
    assert "Failed to detach" not in done.stderr
    return json.loads(done.stdout)


def spans_of(spans: list[dict[str, Any]], message_id: str) -> list[dict[str, Any]]:
    """Return the spans of a message: its creation, the relay's send, and the attempts."""
    found = [span for span in spans if span.get(ID) == message_id]
    return sorted(found, key=lambda span: ["PRODUCER", "CLIENT", "CONSUMER"].index(span["kind"]))


def assert_single_trace(spans: list[dict[str, Any]], system: str) -> None:
    (request,) = (span for span in spans if span["name"] == "request")
    created, *later = added = spans_of(spans, "added")
    assert [(span["name"], span.get(OUTCOME), span.get("error.type"), span["failed"]) for span in added] == [
        ("create", None, None, False),
        ("send", "confirmed", None, False),
        ("process", "retried", "KeyError", True),
        ("process", "dead", "KeyError", True),
    ]
    assert [span.get("reliamq.attempt") for span in later] == [None, 1, 2]
    assert {(span["parent"], span["messaging.system"]) for span in later} == {(created["id"], system)}
    sent, processed = spans_of(spans, "published")
    assert (created["parent"], sent["parent"], processed["parent"]) == (request["id"], request["id"], sent["id"])
    assert {span["trace"] for span in [*added, sent, processed]} == {request["trace"]}


def assert_no_background_spans(spans: list[dict[str, Any]]) -> None:
    """SQL statements of the request and the handlers have spans. Polling and cleanup have none."""
    assert {span["name"] for span in spans if span["parent"] is None} <= {"request", "send", "process"}
    assert {span["parent"] for span in spans} <= {None, *(span["id"] for span in spans)}
    attempts = {span["id"] for span in spans if span["name"] == "process"}
    assert {span["parent"] for span in spans if "SELECT 42" in span.values()} == attempts


@pytest.mark.full
def test_a_request_is_one_trace_through_outbox_relay_broker_retry_and_dead_letter(
    broker: Broker, topic: str, tmp_path: Path
) -> None:
    service = Service(tmp_path, broker.url_with(partitions=1), topic, durability=broker.durability)

    spans = run_traced(service, RELIAMQ_TRACES="continue")["spans"]

    assert_single_trace(spans, broker.name)
    assert_no_background_spans(spans)


@pytest.mark.full
def test_a_request_is_one_trace_on_the_embedded_broker_except_for_a_message_at_the_size_limit(service: Service) -> None:
    spans = run_traced(service, RELIAMQ_TRACES="continue")["spans"]

    assert_single_trace(spans, "embedded")
    sent, processed = spans_of(spans, "too large for its trace")
    assert (sent["failed"], processed[OUTCOME], processed["parent"], processed["links"]) == (False, "done", None, [])


def series(page: str) -> dict[tuple[str, frozenset], float]:
    samples = [sample for family in text_string_to_metric_families(page) for sample in family.samples]
    return {
        (
            sample.name,
            frozenset(pair for pair in sample.labels.items() if pair[1] and "otel_" not in pair[0]),
        ): sample.value
        for sample in samples
        if sample.name.startswith(("reliamq", "messaging"))
    }


def test_spans_link_to_their_message_by_default_and_the_sdk_exports_the_built_in_metrics(service: Service) -> None:
    found = run_traced(service, OTEL_TRACES_SAMPLER="always_on")

    created, *later = spans_of(found["spans"], "added")
    assert [(span["parent"], span["links"]) for span in later] == [(None, [created["id"]])] * 3
    assert_no_background_spans(found["spans"])
    own = series(found["own"])
    sdk = series(found["sdk"])
    assert own.keys() == sdk.keys()
    assert own == pytest.approx(sdk)


@pytest.mark.full
@pytest.mark.parametrize(("flags", "sampler", "spans"), [("01", "always_off", 4), ("00", "always_on", 0)])
def test_relay_and_handler_are_sampled_as_the_request_was(
    service: Service, flags: str, sampler: str, spans: int
) -> None:
    caller = f"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-{flags}"

    found = run_traced(service, SERVICE_CALLER=caller, OTEL_TRACES_SAMPLER=f"parentbased_{sampler}")

    assert len(spans_of(found["spans"], "added")) == spans
    # Three attempts at messages of the request, and one at the message that was too large for its trace
    assert sum("SELECT 42" in span.values() for span in found["spans"]) == (3 if spans else 1)


@pytest.mark.full
@pytest.mark.parametrize("before", ["", "import opentelemetry.trace, opentelemetry.metrics"])
def test_without_an_sdk_nothing_is_loaded_counted_or_added_to_a_message(before: str) -> None:
    program = f"""
{before}
import sys, anyio
from pydantic import BaseModel
from reliamq import Delivery, Reliamq, Settings
class Order(BaseModel): ...
app = Reliamq(Settings(broker="memory://"))
orders = app.topic("orders", Order)
@app.handler(orders, group="g", effects="repeatable")
async def handle(order: Order, delivery: Delivery):
    print(dict(delivery.message.headers))
    stop.set()
async def main():
    global stop
    stop = anyio.Event()
    async with app:
        await orders.publish(Order())
        await app.run_worker(stop)
anyio.run(main)
from reliamq.telemetry.registry import metrics_registry
print(metrics_registry.read(), "opentelemetry" in sys.modules, "prometheus_client" in sys.modules)
"""
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS
    )

    assert done.stdout == f"{{}}\n{{}} {bool(before)} False\n", done.stderr


OUTSIDE_OF_ANY_TRACE = """
import anyio, json
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider, export, sampling
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from pydantic import BaseModel
from reliamq import Delivery, Reliamq, Settings
provider, exporter, propagated = TracerProvider(sampling.ParentBasedTraceIdRatio(0.5)), InMemorySpanExporter(), []
provider.add_span_processor(export.SimpleSpanProcessor(exporter))
trace.set_tracer_provider(provider)
class Order(BaseModel): ...
app = Reliamq(Settings(broker="memory://", traces="continue"))
orders = app.topic("orders", Order)
@app.handler(orders, group="g", effects="repeatable")
async def handle(order: Order, delivery: Delivery):
    propagated.append(delivery.message.headers["traceparent"].split("-")[1::2])
    if len(propagated) == 100:
        stop.set()
async def main():
    global stop
    stop = anyio.Event()
    async with app:
        for _ in range(100):
            await orders.publish(Order())
        await app.run_worker(stop)
anyio.run(main)
print(json.dumps([propagated, [f"{span.context.trace_id:032x}" for span in exporter.get_finished_spans()]]))
"""


@pytest.mark.full
def test_a_message_outside_a_trace_starts_a_trace_that_is_sampled_by_its_id() -> None:
    done = subprocess.run(
        [sys.executable, "-c", OUTSIDE_OF_ANY_TRACE], capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS
    )
    propagated, spans = json.loads(done.stdout)

    sampled = [trace for trace, flags in propagated if int(flags, 16) & 1]
    assert len({trace for trace, _ in propagated}) == 100
    assert sampled == [trace for trace, _ in propagated if int(trace[16:], 16) < 2**63]
    assert sorted(spans) == sorted(sampled * 2)  # one span for sending, and one for the attempt


EXPORTING = """
import os
from opentelemetry import metrics
from opentelemetry.sdk.metrics import MeterProvider, export
out = open(f"exported-{os.getpid()}", "w")
reader = export.PeriodicExportingMetricReader(export.ConsoleMetricExporter(out=out), export_interval_millis=200)
metrics.set_meter_provider(MeterProvider([reader]))
"""


@pytest.mark.full
def test_the_supervisor_does_not_export_the_metrics_of_its_workers_again(service: Service) -> None:
    (service.folder / "sitecustomize.py").write_text(EXPORTING)
    service.environment["PYTHONPATH"] += f":{service.folder}"
    service.publish(Job(number=1))
    with service.running("run", "--metrics", "0") as run:
        wait_until(lambda: run.metric("reliamq_deliveries_total") == 1)
        worker_export = service.folder / f"exported-{run.workers[0]}"
        wait_until(lambda: "reliamq.group.unfinished" in worker_export.read_text())

    assert "reliamq.deliveries" in worker_export.read_text()
    assert "reliamq.deliveries" not in (service.folder / f"exported-{run.process.pid}").read_text()
