"""Follows one request through outbox, relay, broker and handler with OpenTelemetry's SDK, and prints what it exported.

It runs in a separate process, because an SDK can be set up only once. The settings come from the environment.
"""

from __future__ import annotations

import json
import os
from datetime import timedelta

import anyio
from opentelemetry import metrics, propagate, trace
from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.instrumentation.sqlalchemy import SQLAlchemyInstrumentor
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client import generate_latest
from pydantic import BaseModel

spans = InMemorySpanExporter()
provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(spans))
trace.set_tracer_provider(provider)
metrics.set_meter_provider(MeterProvider([PrometheusMetricReader()]))
SQLAlchemyInstrumentor().instrument(skip_dep_check=True)

from sqlalchemy import text  # noqa: E402  # after its instrumentation, as for all below
from sqlalchemy.ext.asyncio import AsyncSession  # noqa: E402

from reliamq import Backoff, Reliamq, outbox  # noqa: E402
from reliamq.database import open_engine  # noqa: E402
from reliamq.telemetry.prometheus import ReliamqCollector, page  # noqa: E402
from tests.support.waiting import eventually  # noqa: E402


class Order(BaseModel):
    fails: bool = False
    padding: str = ""


app = Reliamq()
tracer = trace.get_tracer("shop")
handled = []
orders = app.topic(os.environ["SERVICE_TOPIC"], Order, max_message_bytes=1000)
twice = Backoff(attempts=2, first=timedelta(milliseconds=10))


@app.handler(orders, group="g", effects="transaction", retry=twice)
async def charge(order: Order, session: AsyncSession) -> None:
    await session.execute(text("SELECT 42"))
    handled.append(order)
    if order.fails:
        raise KeyError("no such account")


async def main() -> None:
    stop = anyio.Event()
    async with app, open_engine(app.settings.database) as engine, anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_worker, stop)
        tasks.start_soon(app.run_relay, stop)
        with tracer.start_as_current_span(
            "request", propagate.extract({"traceparent": os.environ.get("SERVICE_CALLER", "")})
        ):
            async with AsyncSession(engine) as session, session.begin():
                outbox.add(session, orders, Order(fails=True), id="added")
            await orders.publish(Order(), id="published")
            await orders.publish(Order(padding="x" * 970), id="too large for its trace")
        await eventually(is_finished)
        await anyio.sleep(0.3)  # the relay polls meanwhile
        pages = {"sdk": generate_latest().decode(), "own": page(ReliamqCollector()).decode()}
        stop.set()
    print(json.dumps({"spans": [describe(span) for span in spans.get_finished_spans()], **pages}))  # noqa: T201


def is_finished() -> bool:
    exposed = page(ReliamqCollector()).decode()
    return len(handled) >= 4 and 'reliamq_outcome="dead"} 1.0' in exposed and "reliamq_broker_up 1" in exposed


def describe(span: ReadableSpan) -> dict[str, object]:
    return {
        "name": span.name.split()[0],
        "kind": span.kind.name,
        "trace": span.context.trace_id,
        "id": span.context.span_id,
        "parent": span.parent and span.parent.span_id,
        "links": [link.context.span_id for link in span.links],
        "failed": not span.status.is_ok,
        **span.attributes,
    }


anyio.run(main)
