"""Startup validates existing tables, and names the parts that are missing."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import Engine, MetaData, UniqueConstraint, func, select
from sqlalchemy.orm import Session

import reliamq
from reliamq import ConfigurationError, idempotency, outbox
from reliamq.database import open_sync_engine
from reliamq.sagas.tables import saga_tables
from reliamq.settings import DEFAULT_TABLES
from reliamq.stores.history_tables import history_tables
from tests.support.databases import servers_in_full
from tests.support.outbox import Order, orders, unordered


@pytest.fixture
def migrated(database: str) -> Iterator[Engine]:
    """An engine on a database with all tables."""
    with open_sync_engine(database) as engine:
        outbox.create_tables(engine, keep=True)
        idempotency.create_tables(engine)
        yield engine


@servers_in_full
def test_creating_the_tables_is_idempotent(migrated: Engine) -> None:
    outbox.create_tables(migrated, keep=True)
    idempotency.create_tables(migrated)


def test_the_first_connection_to_a_new_sqlite_file_waits_for_a_writer(tmp_path) -> None:
    with closing(sqlite3.connect(tmp_path / "app.db", check_same_thread=False)) as writer:
        writer.execute("BEGIN IMMEDIATE")
        release = threading.Timer(0.3, writer.rollback)

        with open_sync_engine(f"sqlite:///{tmp_path}/app.db") as engine:
            release.start()
            with engine.connect() as connection:
                assert connection.exec_driver_sql("PRAGMA journal_mode").scalar() == "wal"
        release.join()


def test_processes_that_start_at_once_create_the_tables_once(database: str) -> None:
    barrier = threading.Barrier(6, timeout=90)

    def start() -> None:
        with open_sync_engine(database) as engine:
            engine.connect().close()
            barrier.wait()
            outbox.create_tables(engine, keep=True)
            idempotency.create_tables(engine)

    with ThreadPoolExecutor(barrier.parties) as pool:
        for started in [pool.submit(start) for _ in range(barrier.parties)]:
            started.result()


@pytest.mark.parametrize(
    "named", [[reliamq.metadata], [outbox.metadata, idempotency.metadata]], ids=["whole", "in two parts"]
)
@servers_in_full
def test_alembic_autogenerate_finds_no_difference(migrated: Engine, named: list[MetaData]) -> None:
    if reliamq.metadata in named:  # an application also creates these tables, which are in neither part
        history_tables(DEFAULT_TABLES).metadata.create_all(migrated)
        saga_tables(DEFAULT_TABLES).metadata.create_all(migrated)

    with migrated.connect() as connection:
        context = MigrationContext.configure(connection, opts={"compare_type": True})
        assert compare_metadata(context, [MetaData(), *named]) == []  # type: ignore[arg-type]  # env.py gives lists too


@pytest.mark.parametrize(
    ("table", "change", "missing"),
    [
        ("reliamq_outbox", "DROP COLUMN error", "column reliamq_outbox.error"),
        ("reliamq_outbox_sent", "DROP COLUMN source", "column reliamq_outbox_sent.source"),
    ],
)
@servers_in_full
def test_a_missing_column_is_named(migrated: Engine, table: str, change: str, missing: str) -> None:
    with migrated.begin() as connection:
        connection.exec_driver_sql(f"ALTER TABLE {table} {change}")
    with pytest.raises(ConfigurationError, match=missing):
        outbox.create_tables(migrated, keep=True)


@servers_in_full
def test_a_missing_primary_key_is_named(database: str) -> None:
    """I1: the key prevents duplicate effects. PostgreSQL drops it together with any of its columns."""
    changed = (
        "CREATE TABLE reliamq_processed (topic VARCHAR(150) NOT NULL, group_name VARCHAR(150) NOT NULL, "
        "message_type VARCHAR(255) NOT NULL, message_id VARCHAR(200) NOT NULL, expires_at DOUBLE PRECISION NOT NULL)"
    )
    with open_sync_engine(database) as engine:
        with engine.begin() as connection:
            connection.exec_driver_sql(changed)
            connection.exec_driver_sql("CREATE INDEX reliamq_processed_expiry ON reliamq_processed (expires_at)")
        named = r"lacks the primary key \(topic, group_name, message_type, message_id\) of reliamq_processed"
        with pytest.raises(ConfigurationError, match=named):
            idempotency.create_tables(engine)


def drop_index(engine: Engine, table: str, name: str) -> None:
    on_table = f" ON {table}" if engine.dialect.name == "mysql" else ""
    with engine.begin() as connection:
        connection.exec_driver_sql(f"DROP INDEX {name}{on_table}")


@servers_in_full
def test_a_missing_index_is_named(migrated: Engine) -> None:
    """O6 I5: without the indexes, claims and cleanup slow down as the tables grow."""
    drop_index(migrated, "reliamq_outbox", "reliamq_outbox_waiting")
    with pytest.raises(ConfigurationError, match=r"index of reliamq_outbox on \(bucket, position\)"):
        outbox.create_tables(migrated)
    drop_index(migrated, "reliamq_processed", "reliamq_processed_expiry")
    with pytest.raises(ConfigurationError, match=r"index of reliamq_processed on \(expires_at\)"):
        idempotency.create_tables(migrated)


MIGRATIONS = {  # for tables that are older than the first release
    "postgresql": "DROP CONSTRAINT reliamq_outbox_message_id_key, ADD UNIQUE (message_id, topic)",
    "mysql": "DROP INDEX message_id, ADD UNIQUE (message_id, topic)",
}


@servers_in_full
def test_a_table_whose_ids_are_unique_over_all_topics_is_accepted_and_can_be_changed(database: str) -> None:
    """Older versions created this constraint."""
    older = MetaData()
    table = outbox.metadata.tables["reliamq_outbox"].to_metadata(older)
    table.constraints = {constraint for constraint in table.constraints if not isinstance(constraint, UniqueConstraint)}
    table.append_constraint(UniqueConstraint("message_id"))
    with open_sync_engine(database) as engine:
        older.create_all(engine)
        outbox.create_tables(engine)
        with Session(engine) as session, session.begin():
            outbox.add(session, orders, Order(account="a", number=1), id="one")
        if change := MIGRATIONS.get(engine.dialect.name):
            with engine.begin() as connection:
                connection.exec_driver_sql(f"ALTER TABLE reliamq_outbox {change}")
            outbox.create_tables(engine)
            with Session(engine) as session, session.begin():
                outbox.add(session, unordered, Order(account="a", number=2), id="one")
        with engine.connect() as connection:
            assert connection.scalar(select(func.count()).select_from(table)) == (2 if change else 1)
