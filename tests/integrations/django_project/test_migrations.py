"""`manage.py migrate` creates the same tables as `create_tables`, and adopts existing ones."""

from __future__ import annotations

import hashlib
from typing import Any

import pytest
from sqlalchemy import Connection, inspect, select
from sqlalchemy.schema import CreateIndex, CreateTable

from reliamq import idempotency, outbox
from reliamq.app.metadata import metadata_for
from reliamq.database import open_sync_engine
from reliamq.sagas.tables import saga_tables
from reliamq.settings import TableSettings
from reliamq.stores.history_tables import history_tables
from tests.integrations.django_project.project import Project
from tests.support.django_fixtures import matrix


def create_tables(url: str, names: TableSettings, *, keep: bool) -> None:
    with open_sync_engine(url) as engine:
        outbox.create_tables(engine, keep=keep, tables=names)
        idempotency.create_tables(engine, tables=names)
        history_tables(names).metadata.create_all(engine)
        saga_tables(names).metadata.create_all(engine)


def dump_and_drop_tables(url: str, names: TableSettings) -> dict[str, Any]:
    """Drop reliamq's tables, and return their definitions and rows."""
    tables = metadata_for(names)
    with open_sync_engine(url) as engine, engine.begin() as connection:
        found = {
            table.name: [*describe(connection, table), connection.execute(select(table)).all()]
            for table in tables.sorted_tables
        }
        tables.drop_all(connection)
    return found


def describe(connection: Connection, table: Any) -> list[object]:
    if connection.dialect.name == "sqlite":
        query = "SELECT name, sql FROM sqlite_master WHERE tbl_name = ? ORDER BY name"
        return list(connection.exec_driver_sql(query, (table.name,)))
    inspector = inspect(connection)
    getters = (
        inspector.get_columns,
        inspector.get_pk_constraint,
        inspector.get_indexes,
        inspector.get_unique_constraints,
    )
    return [repr(getter(table.name, table.schema)) for getter in (*getters, inspector.get_table_options)]


def names_for(project: Project) -> TableSettings:
    names = {"prefix": "mq_", "schema": "Mess-ages"} if project.url.startswith("postgresql") else {}
    project.configure(f"RELIAMQ['tables'] = {names}")
    return TableSettings(**names)


@matrix(full=["installed-sqlite", "installed-mysql"])
def test_the_migration_creates_the_same_tables_and_rows_as_create_tables(project: Project) -> None:
    names = names_for(project)

    project.manage("migrate", "reliamq")
    migrated = dump_and_drop_tables(project.url, names)
    create_tables(project.url, names, keep=True)

    assert migrated == dump_and_drop_tables(project.url, names)


@matrix()
def test_an_installation_from_before_django_is_adopted_and_completed(project: Project) -> None:
    names = names_for(project)
    create_tables(project.url, names, keep=True)
    complete = dump_and_drop_tables(project.url, names)
    create_tables(project.url, names, keep=False)

    project.manage("migrate")

    assert dump_and_drop_tables(project.url, names) == complete


@matrix()
def test_an_installation_from_before_message_history_gets_its_tables(project: Project) -> None:
    project.manage("migrate", "reliamq", "0002")
    with open_sync_engine(project.url) as engine:
        history_tables(TableSettings()).metadata.drop_all(engine)

    project.manage("migrate", "reliamq")

    assert project.rows("SELECT name FROM reliamq_history_progress") == []


def test_every_schema_change_has_a_migration() -> None:
    """If this fails, add a migration that changes existing tables and leaves new ones alone; then note the digest."""
    tables = metadata_for(TableSettings()).sorted_tables
    statements = [*map(CreateTable, tables), *(CreateIndex(index) for table in tables for index in table.indexes)]
    words = " ".join(sorted(map(str, statements))).split()

    assert hashlib.sha256(" ".join(words).encode()).hexdigest()[:12] == "92dc1474a802"


@pytest.mark.soak
def test_a_worker_without_tables_exits_with_2_and_recommends_migrate(project: Project) -> None:
    output = project.manage("reliamq", "run", code=2)

    assert "run 'manage.py migrate" in output
    assert "Traceback" not in output
    assert project.rows("SELECT name FROM sqlite_master") == []


@pytest.mark.soak
def test_sqlmigrate_prints_the_statements_without_running_them(project: Project) -> None:
    assert "CREATE TABLE reliamq_outbox (" in project.manage("sqlmigrate", "reliamq", "0001")
    assert project.rows("SELECT name FROM sqlite_master") == []
