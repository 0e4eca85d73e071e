"""Handlers share the connections that Django's own pool really has."""

import pytest

from tests.integrations.django_project.project import Project

PROGRAM = """
import threading

import anyio
from django.core.management import call_command
from django.db import connection
from pydantic import BaseModel

from reliamq.django import app
from tests.support.outbox import running
from tests.support.waiting import eventually

class Job(BaseModel):
    topic: str

slow, fast = app.topic("slow", Job), app.topic("fast", Job)
release = threading.Event()
started = []

@app.handler(slow, group="jobs", effects="transaction")
@app.handler(fast, group="jobs", effects="transaction")
def block(job: Job) -> None:
    started.append(job.topic)
    release.wait()

async def main():
    async with app:
        for _ in range(8):
            await slow.publish(Job(topic="slow"))

        async with running(lambda stop: app.run_worker(stop, groups=["jobs"])):
            try:
                await eventually(lambda: len(started) >= {size} - 1)
                await fast.publish(Job(topic="fast"))
                await eventually(lambda: len(started) == {size})
                print("started:", *started)
            finally:
                release.set()

call_command("migrate", verbosity=0)
connection.close()
anyio.run(main)
"""


@pytest.mark.parametrize("project", ["installed-postgresql"], indirect=True)
@pytest.mark.parametrize(
    ("pool", "size"),
    [
        (True, 4),
        pytest.param({"min_size": 1, "max_size": 3}, 3, marks=pytest.mark.full),
        pytest.param({"min_size": 5}, 5, marks=pytest.mark.full),
        pytest.param({"timeout": 60}, 4, marks=pytest.mark.full),
    ],
    ids=["default", "max_size", "min_size", "no-size"],
)
def test_a_slow_topic_leaves_a_pooled_connection_for_another(project: Project, pool: object, size: int) -> None:
    project.configure(f"DATABASES['default']['OPTIONS'] = {{'pool': {pool}}}")
    (project.folder / "jobs.py").write_text(PROGRAM.format(size=size))

    output = project.manage("shell", "--command", "import jobs")

    assert f"started: {'slow ' * (size - 1)}fast\n" in output
