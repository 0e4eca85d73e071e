"""omni-box as a relay to Kafka.  One of its relays sends one message at a time, so many run side by side."""

from __future__ import annotations

import asyncio
import logging
import uuid

import anyio
import structlog
from omni_box import OmniBoxDomainService, OutboxEvent, OutboxPublisher
from omni_box.core.converters import EnvelopeEventConverter
from omni_box.infra.brokers.kafka import KafkaEventPublisher
from omni_box.infra.storage.postgres import OutboxEventDBBase, PostgresOutboxRepository
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import DeclarativeBase

from benchmarks.draining import asyncpg_engine, drained, tidy
from benchmarks.kafka import Kafka
from benchmarks.measuring import Reading
from benchmarks.orders import Order, order
from benchmarks.postgresql import Postgresql

RELAYS, BATCH = 32, 30
WAITING = "SELECT FROM outbox_events WHERE status = 'pending'"
structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))


class Tables(DeclarativeBase):
    pass


class Row(Tables, OutboxEventDBBase):
    pass


async def relay(kafka: Kafka, database: Postgresql, topic: str, rows: int) -> Reading:
    async with asyncpg_engine(database) as engine, kafka.producer() as producer:
        await _fill(engine, [_event(topic, order(number)) for number in range(rows)])
        await tidy(database)
        publisher, stop = KafkaEventPublisher(producer, EnvelopeEventConverter()), anyio.Event()
        relays = [_run(engine, publisher, f"relay-{number}", stop) for number in range(RELAYS)]
        return await drained(database, WAITING, rows, relays, stop)


def _event(topic: str, order: Order) -> OutboxEvent:
    return OmniBoxDomainService().create_outbox_event(
        "order", uuid.uuid4(), "order", topic, order.account, order.model_dump()
    )


async def _fill(engine: AsyncEngine, events: list[OutboxEvent]) -> None:
    async with engine.begin() as connection:
        await connection.run_sync(Tables.metadata.drop_all)
        await connection.run_sync(Tables.metadata.create_all)
    async with AsyncSession(engine) as session, session.begin():
        await PostgresOutboxRepository(session, model_class=Row).bulk_create(events)


async def _run(engine: AsyncEngine, publisher: KafkaEventPublisher, name: str, stop: anyio.Event) -> None:
    while not stop.is_set():
        async with AsyncSession(engine) as session, session.begin():
            repository = PostgresOutboxRepository(session, model_class=Row)
            result = await OutboxPublisher(repository, publisher).publish_batch(name, BATCH)
        if not result.processed_event_ids:
            await asyncio.sleep(0.05)
