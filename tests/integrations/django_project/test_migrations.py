"""``manage.py migrate`` makes what ``create_tables`` makes, and adopts what that has made."""

from __future__ import annotations

import hashlib
from typing import Any

import pytest
from sqlalchemy import Connection, inspect, select
from sqlalchemy.schema import CreateIndex, CreateTable

from reliamq import idempotency, outbox
from reliamq.app.metadata import metadata_for
from reliamq.database import open_sync_engine
from reliamq.history.tables import history_tables
from reliamq.sagas.tables import saga_tables
from reliamq.settings import TableSettings
from tests.integrations.django_project.project import Project
from tests.support.django_fixtures import matrix


def create_tables(url: str, names: TableSettings, *, keep: bool) -> None:
    with open_sync_engine(url) as engine:
        outbox.create_tables(engine, keep=keep, tables=names)
        idempotency.create_tables(engine, tables=names)
        history_tables(names).metadata.create_all(engine)
        saga_tables(names).metadata.create_all(engine)


def take_tables(url: str, names: TableSettings) -> dict[str, Any]:
    """Drop the tables of reliamq, and return all that the database said about them."""
    tables = metadata_for(names)
    with open_sync_engine(url) as engine, engine.begin() as connection:
        found = {
            one.name: [*about(connection, one), connection.execute(select(one)).all()] for one in tables.sorted_tables
        }
        tables.drop_all(connection)
    return found


def about(connection: Connection, table: Any) -> list[object]:
    if connection.dialect.name == "sqlite":
        query = "SELECT name, sql FROM sqlite_master WHERE tbl_name = ? ORDER BY name"
        return list(connection.exec_driver_sql(query, (table.name,)))
    there = inspect(connection)
    asks = there.get_columns, there.get_pk_constraint, there.get_indexes, there.get_unique_constraints
    return [repr(ask(table.name, table.schema)) for ask in (*asks, there.get_table_options)]


def names_for(project: Project) -> TableSettings:
    names = {"prefix": "mq_", "schema": "Mess-ages"} if project.url.startswith("postgresql") else {}
    project.configure(f"RELIAMQ['tables'] = {names}")
    return TableSettings(**names)


@matrix("installed-sqlite")
def test_the_migration_makes_the_tables_and_rows_that_create_tables_makes(project: Project) -> None:
    names = names_for(project)

    project.manage("migrate", "reliamq")
    migrated = take_tables(project.url, names)
    create_tables(project.url, names, keep=True)

    assert migrated == take_tables(project.url, names)


@matrix()
def test_an_installation_from_before_django_is_adopted_and_completed(project: Project) -> None:
    names = names_for(project)
    create_tables(project.url, names, keep=True)
    whole = take_tables(project.url, names)
    create_tables(project.url, names, keep=False)

    project.manage("migrate")

    assert take_tables(project.url, names) == whole


@matrix()
def test_an_installation_from_before_message_history_gets_its_tables(project: Project) -> None:
    project.manage("migrate", "reliamq", "0002")
    with open_sync_engine(project.url) as engine:
        history_tables(TableSettings()).metadata.drop_all(engine)

    project.manage("migrate", "reliamq")

    assert project.rows("SELECT name FROM reliamq_history_progress") == []


def test_the_tables_are_those_for_which_there_are_migrations() -> None:
    """If this fails, add a migration that changes existing tables and leaves new ones alone; then note the digest."""
    tables = metadata_for(TableSettings()).sorted_tables
    statements = [*map(CreateTable, tables), *(CreateIndex(index) for table in tables for index in table.indexes)]
    words = " ".join(sorted(map(str, statements))).split()

    assert hashlib.sha256(" ".join(words).encode()).hexdigest()[:12] == "73ca75020e9a"


@pytest.mark.soak
def test_a_worker_makes_no_tables_but_ends_with_2_and_says_what_to_do(project: Project) -> None:
    said = project.manage("reliamq", "run", code=2)

    assert "run 'manage.py migrate" in said
    assert "Traceback" not in said
    assert project.rows("SELECT name FROM sqlite_master") == []


@pytest.mark.soak
def test_the_statements_of_the_migration_can_be_read_first(project: Project) -> None:
    assert "CREATE TABLE reliamq_outbox (" in project.manage("sqlmigrate", "reliamq", "0001")
    assert project.rows("SELECT name FROM sqlite_master") == []
