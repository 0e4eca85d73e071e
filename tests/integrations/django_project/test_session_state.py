"""What a handler leaves on a persistent or pooled connection of Django does not reach the next handler."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.integrations.django_project.project import Project
from tests.support.databases import MYSQL, database_url
from tests.support.servers.pgbouncer import run_pgbouncer

pytestmark = pytest.mark.full

PROGRAM = """
import logging
import sys

import anyio
from asgiref.sync import sync_to_async
from django.db import connection
from django.db.backends.signals import connection_created
from pydantic import BaseModel

from reliamq.django import app
from tests.support.outbox import running
from tests.support.waiting import eventually

logging.getLogger("reliamq").addHandler(logging.StreamHandler(sys.stdout))
SET, SHOW = {
    "postgresql": ("SET shop.mode = %d", "SELECT '0' || coalesce(current_setting('shop.mode', true), '')"),
    "mysql": ("SET @mode = %d", "SELECT @mode"),
    "sqlite": ("PRAGMA cache_size = %d", "PRAGMA cache_size"),
}[connection.vendor]
seen = []


class Job(BaseModel):
    changes: bool


def set_up(connection, **_):
    with connection.cursor() as cursor:
        cursor.execute(SET % 1)


def work(job: Job) -> None:
    with connection.cursor() as cursor:
        cursor.execute(SHOW)
        seen.append((int(cursor.fetchone()[0]), connection.connection))
        if job.changes:
            cursor.execute(SET % 2)


async def work_async(job: Job) -> None:
    await sync_to_async(work)(job)


connection_created.connect(set_up)
topics = [app.topic(f"jobs-{number}", Job, key=lambda job: "a") for number in range(3)]
app.handler(topics[0], group="jobs", effects="transaction")(work)
app.handler(topics[1], group="jobs", effects="repeatable")(work)
app.handler(topics[2], group="jobs", effects="repeatable")(work_async)


async def main():
    async with app, running(app.run_worker):
        for topic in topics:
            for changes in (False, True):
                seen.clear()
                for _ in range(12):
                    await topic.publish(Job(changes=changes))
                await eventually(lambda: len(seen) == 12)

                print("modes: %s" % {mode for mode, _ in seen})  # in one write, because other threads log
                assert (len({driver for _, driver in seen}) == 12) == changes, (topic, seen)


anyio.run(main)
"""
PERSISTENT = {"CONN_MAX_AGE": None}


def run_program(folder: Path, url: str, entry: object, program: str = PROGRAM) -> str:
    project = Project(folder / "project", Path(sys.executable), url)
    project.manage("migrate", "--run-syncdb")
    project.configure(f"DATABASES['default'] |= {entry}")
    (project.folder / "program.py").write_text(program)
    return project.manage("shell", "--command", "import program")


@pytest.mark.parametrize("driver", ["sqlite", "psycopg", MYSQL])
def test_only_a_changed_persistent_connection_is_replaced(
    driver: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    output = run_program(tmp_path, database_url(request, driver, tmp_path), PERSISTENT)

    assert output.count("modes: {1}") == 6
    assert output.count("replacing a database connection") == 1


def test_a_changed_connection_does_not_return_to_the_pool(postgresql_url: str, tmp_path: Path) -> None:
    output = run_program(tmp_path, postgresql_url, {"CONN_MAX_AGE": 0, "OPTIONS": {"pool": True}})

    assert output.count("modes: {1}") == 6


@pytest.mark.full("postgresql")
def test_state_that_stays_behind_pgbouncer_is_reported(postgresql_url: str, tmp_path: Path) -> None:
    with run_pgbouncer(postgresql_url) as pooled:
        output = run_program(tmp_path, pooled, PERSISTENT)

    assert "other clients can get that state" in output


def test_a_change_in_sql_that_is_passed_as_bytes_does_not_last(postgresql_url: str, tmp_path: Path) -> None:
    program = PROGRAM.replace("SET % 2", "(SET % 2).encode()")

    assert run_program(tmp_path, postgresql_url, PERSISTENT, program).count("modes: {1}") == 6
