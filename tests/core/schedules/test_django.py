"""Delayed messages and schedules in a Django project."""

from __future__ import annotations

from tests.integrations.django_project.project import Project
from tests.support.django_fixtures import matrix, project as project

OLD_INSTALLATION = """
import anyio
from datetime import timedelta
from django.db import connection, transaction
from reliamq import ConfigurationError
from reliamq.django import app, outbox
from testapp.handlers import Query, queries

with connection.cursor() as cursor:
    cursor.execute("DROP TABLE reliamq_outbox_later")
    cursor.execute("DROP TABLE reliamq_outbox_schedule")
with transaction.atomic():
    try:
        outbox.add(queries, Query(), delay=timedelta(days=1))
    except ConfigurationError as error:
        print(error, transaction.get_rollback())
"""
PROGRAM = """
from datetime import timedelta
from django.db import transaction
from reliamq.django import app, outbox
from testapp.handlers import Query, queries
from testapp.models import Note
from testapp.tests.case import notes, work_until

@app.every("* * * * * *", effects="transaction")
def in_a_transaction() -> None:
    Note.objects.create(text="transaction")

@app.every("* * * * * *")
async def with_a_lease() -> None:
    await Note.objects.acreate(text="lease")

with transaction.atomic():
    for id in ("waits", "cancelled"):
        outbox.add(queries, Query(), id=id, delay=timedelta(days=1))
    assert [outbox.cancel(queries, "cancelled") for _ in range(2)] == [True, False]
work_until(lambda: {"transaction", "lease"} <= set(notes()))
"""


def run(project: Project, program: str) -> str:
    (project.folder / "program.py").write_text(program)
    return project.manage("shell", "-c", "import program")


@matrix()
def test_an_older_installation_is_migrated_and_then_adds_cancels_and_runs_schedules(project: Project) -> None:
    project.manage("migrate", "reliamq", "0001")
    assert "run 'manage.py migrate') True" in run(project, OLD_INSTALLATION)

    project.manage("migrate", "--run-syncdb")
    assert project.rows("SELECT message_id FROM reliamq_outbox_later") == []
    run(project, PROGRAM)

    assert project.rows("SELECT message_id FROM reliamq_outbox_later") == [("waits",)]
