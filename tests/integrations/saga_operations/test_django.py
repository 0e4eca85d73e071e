"""The commands for sagas through `manage.py`."""

from __future__ import annotations

import json

import pytest

from tests.integrations.django_project.project import Project
from tests.support.django_fixtures import project as project

SAGA = """
from pydantic import BaseModel
from reliamq import Saga, SagaContext
from reliamq.django import app

class Vote(BaseModel):
    poll: int

polls = Saga("poll", Vote)

@polls.start(app.topic("votes", Vote), id=lambda vote: vote.poll)
def first(vote: Vote, saga: SagaContext) -> Vote:
    return vote

app.include_saga(polls)
"""

PROGRAM = """
from django.core.management import call_command
from django.db import connection

call_command("migrate", verbosity=0)
with connection.cursor() as cursor:
    cursor.execute(
        "INSERT INTO reliamq_saga (name, id, state, version, timeouts, steps, is_completed, started_at, updated_at) "
        "VALUES ('poll', '7', '{}', 1, '{}', 1, false, 1, 1)"
    )

call_command("reliamq", "sagas", "list", "--json")
call_command("reliamq", "sagas", "show", "7", "--json")
"""


@pytest.mark.soak
def test_manage_py_lists_and_shows_the_instances_in_djangos_database(project: Project) -> None:
    (project.folder / "program.py").write_text(SAGA + PROGRAM)

    printed = project.manage("shell", "-c", "import program")

    (listed,), (shown,) = map(json.loads, printed.splitlines()[-2:])
    assert (listed["saga"], listed["id"], shown["state"]) == ("poll", "7", "{}")
