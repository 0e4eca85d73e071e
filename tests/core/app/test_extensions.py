"""Extensions. This file adds toy extensions, without changing any other file."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import anyio
import pytest
from sqlalchemy import Column, MetaData, String, Table, insert, text
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq import ConfigurationError, DeadLetter, Reliamq, Tenant, outbox
from reliamq.extensions import DatabaseGauges, Extension, Listener, Parameter, PublishedBatch, WorkerContext
from reliamq.maintenance import Job, JobRun
from reliamq.monitoring import Gauge, Status, observe_dead_letters, observe_publisher, observe_subscription
from reliamq.operations.audit import audit_all
from reliamq.runtime.tasks import background_tasks
from reliamq.settings import Settings, TableSettings
from reliamq.spi import Confirmation, DeadLetterRecord, Finding, Settlement, Severity
from reliamq.stores import Databases
from reliamq.telemetry.names import TENANT, Metric
from reliamq.telemetry.registry import metrics_registry
from tests.support.local_app import Order, app as app, broker as broker, settings, working
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

QUOTA = Metric("quota", "gauge", "{message}", "The remaining quota")


class MessageId(str):
    """The id of the message that is being handled."""


class History(Extension):
    """Writes what happens to each message into a table."""

    def __init__(self) -> None:
        self.pending: list[str] = []
        self.written: list[str] = []

    def tables(self, settings: TableSettings) -> Sequence[Table]:
        return [Table(f"{settings.prefix}history", MetaData(schema=settings.schema), Column("event", String(200)))]

    def parameters(self) -> Mapping[type, Parameter]:
        return {MessageId: Parameter(lambda attempt: MessageId(attempt.delivery.message.id))}

    def listener(self) -> Listener:
        return Listener(published=self._published, settled=self._settled, dead_lettered=self._dead_lettered)

    def worker_jobs(self, worker: WorkerContext) -> Sequence[Job]:
        return [Job("flush", self._flush, every=0.01)]

    def _published(self, batch: PublishedBatch) -> None:
        self.pending += [
            f"published {outcome.message_id}" for outcome in batch.outcomes if isinstance(outcome, Confirmation)
        ]

    def _settled(self, settlements: Sequence[Settlement]) -> None:
        self.pending += [f"{type(settlement).__name__} {settlement.delivery.message.id}" for settlement in settlements]

    def _dead_lettered(self, records: Sequence[DeadLetterRecord]) -> None:
        self.pending += [f"dead-lettered {record.message.id}" for record in records]

    async def _flush(self, run: JobRun) -> None:
        [table] = self.tables(run.databases.settings.tables)
        events = self.pending
        self.pending = []

        async def write(engine: AsyncEngine) -> None:
            async with engine.begin() as connection:
                await connection.execute(insert(table), [{"event": event} for event in events])

        if events:
            await run.databases.for_each(write)
            self.written += events


class Broken(Extension):
    def listener(self) -> Listener:
        def fail(event: object) -> None:
            raise RuntimeError("broken listener")

        return Listener(published=fail, settled=fail, dead_lettered=fail)


async def publish_two_and_reject_one(app: Reliamq, history: History) -> list[str]:
    """Publish one message directly and one through the relay, and return the ids that the handler received."""
    orders = app.topic("orders", Order)
    received: list[str] = []

    @app.handler(orders, group="billing", effects="repeatable")
    async def bill(order: Order, message_id: MessageId) -> None:
        received.append(message_id)
        if order.number == 2:
            raise DeadLetter("rejected")

    stop_relay = anyio.Event()
    async with working(app), anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_relay, stop_relay)
        await orders.publish(Order(number=1), id="direct")
        async with app.transaction() as session:
            outbox.add(session, orders, Order(number=2), id="relayed")

        await eventually(lambda: len(history.written) >= 5)
        stop_relay.set()

    return sorted(received)


EVENTS = ["Ack direct", "Ack relayed", "dead-lettered relayed", "published direct", "published relayed"]


@pytest.mark.full
async def test_an_extension_adds_a_table_a_parameter_a_task_and_a_listener(app: Reliamq) -> None:
    history = History()
    app._add_extension(history)

    assert await publish_two_and_reject_one(app, history) == ["direct", "relayed"]
    assert sorted(await sql(str(app.settings.database), "SELECT event FROM reliamq_history")) == EVENTS


async def test_a_failing_listener_is_logged_and_changes_nothing(app: Reliamq, caplog: pytest.LogCaptureFixture) -> None:
    history = History()
    app._add_extension(Broken())
    app._add_extension(history)

    assert await publish_two_and_reject_one(app, history) == ["direct", "relayed"]
    assert sorted(history.written) == EVENTS
    assert "RuntimeError: broken listener" in caplog.text


async def test_an_existing_tenant_gets_the_tables_of_a_new_extension(broker: str, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/acme.db"
    app = Reliamq(settings(broker, tmp_path), tenants=lambda: [Tenant("acme", database=url)])
    await app.create_tables()

    app._add_extension(History())
    async with app:
        assert await sql(url, "SELECT count(*) FROM reliamq_history") == [0]


async def test_an_extension_cannot_be_added_to_an_open_application(app: Reliamq) -> None:
    async with app:
        with pytest.raises(ConfigurationError, match="the application is open already"):
            app._add_extension(History())


def test_an_event_without_a_callback_adds_no_wrapper() -> None:
    client = object()

    assert observe_publisher(client, "embedded", [Listener(settled=print)]) is client
    assert observe_subscription(client, [Listener(published=print)]) is client
    assert observe_dead_letters(client, [Listener(published=print)]) is client


class Quota(Extension):
    """Needs kept rows, and reports on each database."""

    def check_settings(self, settings: Settings) -> None:
        if not settings.outbox.keep:
            raise ConfigurationError("the quota needs outbox.keep")

    async def status(self, status: Status, databases: Databases) -> Status:
        return replace(status, undeclared=[("quota", str(tenant)) for tenant in await databases.tenant_names()])

    def gauges(self, settings: Settings) -> Sequence[DatabaseGauges]:
        async def read(engine: AsyncEngine) -> Sequence[Gauge]:
            async with engine.connect() as connection:
                return [(QUOTA, (), await connection.scalar(text("SELECT remaining FROM quota")))]

        return [DatabaseGauges("quota-gauges", [QUOTA], read, if_unavailable=[(QUOTA, (), -1)])]

    async def audit(self, settings: Settings) -> Sequence[Finding]:
        return [quota_finding("billing service")]

    async def audit_database(self, engine: AsyncEngine) -> Sequence[Finding]:
        return [quota_finding(Path(str(engine.url.database)).name)]


def quota_finding(subject: str) -> Finding:
    return Finding(Severity.NOTE, subject, "quota", "0", "1", "It is used up.", "Raise it.")


@pytest.fixture
async def with_quota(broker: str, tmp_path: Path) -> Reliamq:
    tenants = [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in ("acme", "globex")]
    app = Reliamq(settings(broker, tmp_path), tenants=lambda: tenants)
    app._add_extension(Quota())
    await app.create_tables()
    return app


async def test_an_extension_refuses_its_settings_before_anything_is_created(app: Reliamq, tmp_path: Path) -> None:
    app._add_extension(Quota())

    with pytest.raises(ConfigurationError, match="the quota needs"):
        async with app:
            pass

    assert list(tmp_path.glob("*.db")) == []


@pytest.mark.full
async def test_an_extension_adds_to_the_status_and_the_audit(with_quota: Reliamq) -> None:
    status = await with_quota.status()
    subjects = [finding.subject for finding in await audit_all(with_quota) if finding.setting == "quota"]

    assert status.undeclared == [("quota", "acme"), ("quota", "globex")]
    assert subjects == ["database.db", "acme.db", "globex.db", "billing service"]


async def test_the_gauges_of_an_extension_are_labelled_by_tenant_and_removed_when_polling_ends(
    with_quota: Reliamq, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def series() -> dict[object, float]:
        return {labels: values[0] for (name, labels), values in metrics_registry.read().items() if name == QUOTA.name}

    monkeypatch.setattr(metrics_registry, "enabled", True)
    await sql(f"sqlite:///{tmp_path}/acme.db", "CREATE TABLE quota AS SELECT 7 AS remaining")

    async with background_tasks(with_quota.watch()):
        await eventually(series)
        assert series() == {((TENANT, "acme"),): 7, ((TENANT, "globex"),): -1}

    assert series() == {}
