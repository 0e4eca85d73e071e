"""Stored records keep their released bytes, and a later version may add fields to them."""

from __future__ import annotations

import json
import logging
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import insert, select

from reliamq import Reliamq, Settings, outbox
from reliamq.database import open_engine
from reliamq.deployment.registry.entries import Leader, Registration, Route, ScheduleOwner
from reliamq.deployment.registry.snapshot import read_snapshot
from reliamq.group_catalog.journal import RenameProgress, Step, read_progress, write_progress
from reliamq.group_catalog.retirements import Retirement, change_retirements, record_rename, retirements_in
from reliamq.group_catalog.tags import GroupTags, change_tags, read_tags
from reliamq.history.reconciliation.continuous.progress import ReconciliationProgress, Segment
from reliamq.settings import DEFAULT_TABLES
from reliamq.stores.history_tables import history_tables
from reliamq.stores.progress_table.deployment import DeploymentRows, Revision
from reliamq.stores.progress_table.deployment_state import AppRecord, DeploymentState, GroupRecord, TopicRecord
from reliamq.stores.progress_table.reconciliation import ObservedGroup, ObservedTopic, ReconciliationRows, StoredStatus
from reliamq.stores.progress_table.relays import RelayRecord, RelayRows
from tests.support.jobs import run_job
from tests.support.local_app import Order
from tests.support.outbox import running
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

PROGRESS_TABLE = history_tables(DEFAULT_TABLES).progress

REGISTRATION = Registration("mail", "", "only", "", ("refunds",), (("refunds", "mail"),))
ROUTE = Route(epoch=1, drained=("former",))
LEADER = Leader("web-1")
SCHEDULE_OWNER = ScheduleOwner("mail", function="mail.digest")
RENAME = RenameProgress("refunds", "old", "new", Step.COVERED, 1.0)
ENTRIES = {
    "presence/1e85e8ca1012702f204b87db": (
        '{"service":"mail","database_id":"","role":"only","partner":"","topics":["refunds"],'
        '"groups":[["refunds","mail"]],"handled_types":[],"schedules":[],"key_samples":[],"key_mismatches":[],'
        '"environment":null,"processes":[],"key_fields":[],"unkeyed_topics":[],"is_id_unverified":false,'
        '"takeovers":null,"has_stopped":false,"written_at":1.0}'
    ),
    "route/orders": (
        '{"phase":"open","epoch":1,"successor":"","successor_url":"","partitions":0,"hold_seconds":0.0,'
        '"drained":["former"],"plan":"none","written_at":1.0}'
    ),
    "leader/mail": '{"process":"web-1","written_at":1.0}',
    "schedule/digest": '{"service":"mail","database_id":"","function":"mail.digest","written_at":1.0}',
    "rename/6dacb89e24c76d862d69e00c": (
        '{"topic": "refunds", "old": "old", "new": "new", "step": 2, "declared_at": 1.0, "has_early_retries": false, '
        '"revision": 0}'
    ),
    "groups/da9b99c88222a0c0da0ffa70": '{"removed": {"audit": 1.0}, "started_latest": {}, "recorded": ["audit"]}',
    "retired/da9b99c88222a0c0da0ffa70": (
        '{"groups": {"invoices": {"successor": "billing", "since": 0.0, "has_moved": false}}, "written_at": 2.0}'
    ),
}

RELAY = RelayRecord(60.0, {"": {"embedded:///former.db": "former"}}, False, 1.0, has_stopped=True)
STATE = DeploymentState(
    {"orders": TopicRecord(1.0, groups={"billing": GroupRecord(1.0, is_own=True)})},
    [AppRecord("shop", ["billing"], {})],
)
PROGRESS = ReconciliationProgress(2.0, [Segment(1.0, 2.0)])
STATUS = StoredStatus(2.0, missing=0, unknown=0, is_complete=True, topics=["orders"], unchecked=[])
OBSERVATIONS = {"orders": ObservedTopic(1.0, 2.0, {"billing": ObservedGroup(seen_at={None: 1.0})})}
DETAILS = '{"digest":"","noticed_losses":{},"unavailable_since":{},"groups":[]}'
ROWS = {
    "relay/one": (
        '{"keep": 60.0, "brokers": {"": {"embedded:///former.db": "former"}}, "is_networked": false, '
        '"started_at": 1.0, "has_stopped": true, "unreachable": []}'
    ),
    "deployment/revision": "1",
    "deployment/lineups": '[{"groups":["billing"],"sagas":{},"source":"shop"}]',
    "deployment/topic/orders": (
        '{"broker_name":null,"brokers":{},"groups":{"billing":{"brokers":[],"has_run":false,"is_own":true,'
        '"missing_since":null,"since":1.0,"start":""}},"is_external":false,"options":{},"since":1.0}'
    ),
    "reconciliation/progress": (
        '{"version": 1, "checked_until": 2.0, "segments": [[1.0, 2.0, 0, 0, 0, null, 0, 0.0]], "cursors": {}, '
        '"cycle_ends": {}, "debts": {}, "witnesses": {}}'
    ),
    "reconciliation/details": DETAILS,
    "reconciliation/status": (
        '{"verified_until": 2.0, "missing": 0, "unknown": 0, "is_complete": true, "topics": ["orders"], '
        '"unchecked": [], "diverged": 0, "affected": []}'
    ),
    "reconciliation/topic/orders": (
        '{"listed_at": 1.0, "sent_at": 2.0, "groups": {"billing": '
        '{"seen_at": {"": 1.0}, "added_at": {}, "received_since": {}}}}'
    ),
}


@pytest.fixture
def app(tmp_path: Path) -> Reliamq:
    broker = f"embedded:///{tmp_path}/broker.db"
    return Reliamq(
        Settings(broker=broker, database=f"sqlite:///{tmp_path}/shop.db", source="shop", profile="production")
    )


@pytest.fixture
async def engine(tmp_path: Path):
    async with open_engine(f"sqlite:///{tmp_path}/shop.db") as engine:
        async with engine.begin() as connection:
            await connection.run_sync(PROGRESS_TABLE.metadata.create_all)
        yield engine


def with_unknown_fields(text: str) -> str:
    """Add a field to each record in a stored value, also to those of its groups."""
    value: Any = json.loads(text)
    records = value if isinstance(value, list) else [value]
    if isinstance(value, dict) and isinstance(value.get("groups"), dict):
        records += value["groups"].values()

    for record in records:
        if isinstance(record, dict):
            record["added_later"] = 1
    return json.dumps(value)


async def write_later_entries(app: Reliamq) -> None:
    async with app.backend.metadata() as metadata:
        for name, text in ENTRIES.items():
            assert await metadata.write(name, with_unknown_fields(text).encode(), revision=0)


async def write_later_rows(engine) -> None:
    rows = [{"name": name, "state": with_unknown_fields(text), "checked_at": 1.0} for name, text in ROWS.items()]
    async with engine.begin() as connection:
        await connection.execute(insert(PROGRESS_TABLE), rows)


async def test_metadata_entries_are_written_in_their_released_form(app, monkeypatch):
    await write_progress(app.backend, RENAME)
    await change_tags(app.backend, "orders", lambda tags: tags.remove("audit", 1.0))
    with monkeypatch.context() as patch:
        patch.setattr("time.time", lambda: 2.0)
        await change_retirements([app.backend], "orders", partial(record_rename, "invoices", "billing"))

    async with app.backend.metadata() as metadata:
        written = {name: entry.value for name, entry in (await metadata.read()).items()}
    registry = {REGISTRATION.key: REGISTRATION, "orders": ROUTE, "mail": LEADER, "digest": SCHEDULE_OWNER}
    written |= {entry.name_for(key): entry.encode(1.0) for key, entry in registry.items()}

    assert written == {name: text.encode() for name, text in ENTRIES.items()}


async def test_rows_are_written_in_their_released_form(engine):
    await RelayRows(engine, DEFAULT_TABLES).change({"one": RELAY}, ())
    await DeploymentRows(engine, DEFAULT_TABLES).mirror(Revision(1, STATE))
    reconciliation = ReconciliationRows(engine, DEFAULT_TABLES)
    await reconciliation.write(PROGRESS.to_json(), DETAILS, STATUS, OBSERVATIONS, checked_at=2.0)

    async with engine.connect() as connection:
        written = await connection.execute(select(PROGRESS_TABLE.c.name, PROGRESS_TABLE.c.state))
        assert dict(written.all()) == ROWS


async def test_unknown_fields_of_metadata_entries_are_ignored(app):
    await write_later_entries(app)

    snapshot = await read_snapshot(app.backend)
    kinds = [snapshot.registrations, snapshot.routes, snapshot.leaders, snapshot.schedule_owners]
    assert [entry.value for kind in kinds for entry in kind.values()] == [REGISTRATION, ROUTE, LEADER, SCHEDULE_OWNER]
    assert await read_progress(app.backend) == {RENAME.name: RENAME}
    assert (await read_tags(app.backend)).of("orders") == GroupTags({"audit": 1.0}, {}, ["audit"])
    assert retirements_in([snapshot.entries], "orders") == {"invoices": Retirement("billing")}


async def test_unknown_fields_of_rows_are_ignored(engine):
    await write_later_rows(engine)

    assert [relay.record for relay in await RelayRows(engine, DEFAULT_TABLES).read()] == [RELAY]
    assert await DeploymentRows(engine, DEFAULT_TABLES).read() == Revision(1, STATE)

    reconciliation = ReconciliationRows(engine, DEFAULT_TABLES)
    assert await reconciliation.read_status() == (1.0, STATUS)
    assert await reconciliation.read_observations() == OBSERVATIONS
    stored = await reconciliation.read_progress(lambda text, details: ReconciliationProgress.from_json(text))
    assert stored.progress == PROGRESS


async def test_a_worker_and_a_relay_run_although_every_record_has_an_unknown_field(app, engine, caplog):
    await write_later_entries(app)
    await write_later_rows(engine)
    orders = app.topic("orders", Order)
    handled: list[int] = []

    @app.handler(orders, group="billing", effects="transaction")
    async def bill(order: Order) -> None:
        handled.append(order.number)

    async with app, running(app.run_worker), running(app.run_relay):
        async with app.transaction() as session:
            outbox.add(session, orders, Order(number=1))
        await eventually(lambda: handled == [1])

        for job in ("deployment-state", "relay-record", "reconciliation"):
            await run_job(app, job)

    assert "added_later" not in caplog.text
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []
