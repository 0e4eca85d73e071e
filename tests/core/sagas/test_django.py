"""Sagas in a Django project (G1, G2)."""

from __future__ import annotations

import pytest

from tests.integrations.django_project.project import Project
from tests.support.django_fixtures import matrix, project as project

PROGRAM = """
from datetime import timedelta
import anyio
from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.db import connection, transaction
from pydantic import BaseModel
from reliamq import Backoff, ConfigurationError, Saga, SagaContext
from reliamq.django import app, outbox

class Vote(BaseModel):
    poll: int

class Close(BaseModel):
    pass

class Expire(BaseModel):
    pass

class Poll(BaseModel):
    votes: int = 1
    note: str = "100% é"

votes = app.topic("votes", Vote)
results = app.topic("results", Poll, groups=["readers"])
polls = Saga("poll", Poll, retry=Backoff(first=timedelta(0)))
failed = set()

@polls.start(votes, id=lambda vote: vote.poll)
def first(vote: Vote, saga: SagaContext) -> Poll:
    saga.set_timeout(Expire(), timedelta(days=1))
    return Poll()

@polls.on(votes, id=lambda vote: vote.poll)
def another(vote: Vote, state: Poll, saga: SagaContext) -> None:
    state.votes += 1
    if saga.id not in failed:
        failed.add(saga.id)
        saga.send(results, vote)  # rejected after the state was written
    if state.votes == 4:
        saga.set_timeout(Close(), timedelta(0))

@polls.timeout
def close(timeout: Close | Expire, state: Poll, saga: SagaContext) -> None:
    saga.send(results, state, delay=timedelta(days=1))
    saga.complete()

async def start() -> None:
    async with app:
        pass

def is_done() -> bool:
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM reliamq_saga WHERE is_completed")
        return cursor.fetchone()[0] == 3

call_command("migrate", "reliamq", "0003", verbosity=0)
with connection.cursor() as cursor:  # as in an installation from before sagas
    cursor.execute("DROP TABLE reliamq_saga")
    cursor.execute("DROP TABLE reliamq_saga_step")
anyio.run(start)

app.include_saga(polls)
try:
    anyio.run(start)
except ConfigurationError as error:
    print(error)
call_command("migrate", "reliamq", verbosity=0)

from testapp.tests.case import work_until
with transaction.atomic():
    for number in range(12):
        outbox.add(votes, Vote(poll=number // 4))
work_until(is_done)
print([async_to_sync(polls.load)(number).state for number in range(3)] == [Poll(votes=4)] * 3)
"""


@pytest.mark.full
@matrix("installed-sqlite")
def test_a_saga_needs_its_migration_and_then_runs_in_djangos_transactions(project: Project) -> None:
    (project.folder / "program.py").write_text(PROGRAM)

    printed = project.manage("shell", "-c", "import program")

    assert "the database lacks reliamq_saga, reliamq_saga_step; run 'manage.py migrate" in printed
    assert "True" in printed.splitlines()
    assert project.rows("SELECT topic FROM reliamq_outbox_later") == [("results",)] * 3
    assert project.rows("SELECT count(*) FROM reliamq_saga_step") == [(15,)]
