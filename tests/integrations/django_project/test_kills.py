"""A view places orders while workers are killed. Each order has exactly-once effects (I1, I2)."""

from __future__ import annotations

import random
import time

import anyio
from pydantic import BaseModel

from reliamq import Reliamq, Settings
from tests.integrations.django_project.project import Project
from tests.support.django_fixtures import matrix
from tests.support.waiting import wait_until

PLACE = """
from django.core.management import call_command
from django.test import Client

call_command("migrate", run_syncdb=True)
for number in range({count}):
    assert Client().post("/orders/", {{"account": f"a{{number % 8}}", "amount": number}}).status_code == 201
"""


class Anything(BaseModel):
    """The test only counts messages."""


def place_orders(project: Project, count: int, *, crashes: dict[int, str], seconds: float = 0) -> None:
    project.configure(f"CRASHES, SECONDS = {crashes}, {seconds}")
    project.manage("shell", "--command", PLACE.format(count=count))


def packed(project: Project) -> int:
    return int(project.rows("SELECT count(*) FROM testapp_note")[0][0])


def backlog(project: Project) -> int:
    async def read() -> int:
        app = Reliamq(Settings(broker=f"embedded:///{project.folder}/broker.db"))
        app.topic("orders", Anything, groups=["accounting", "packing"])
        return sum(group.unfinished for group in (await app.status()).groups or ())

    return anyio.run(read)


def assert_exactly_once(project: Project, count: int) -> None:
    """Wait until no message can be redelivered, and count the effects."""
    wait_until(lambda: project.rows("SELECT count(*) FROM reliamq_processed") == [(2 * count,)])
    wait_until(lambda: backlog(project) == 0)
    assert sorted(int(text) for (text,) in project.rows("SELECT text FROM testapp_note")) == list(range(1, count + 1))
    assert project.rows("SELECT sum(charged) FROM shop_account") == [(sum(range(count)),)]


@matrix(full=["oldest-postgresql"])
def test_crashes_before_and_after_the_commit_neither_lose_nor_duplicate_an_effect(project: Project) -> None:
    project.configure("RELIAMQ['worker'] = {'lease': '10s'}")
    place_orders(project, 24, crashes={5: "before the commit", 14: "after the commit"})

    with project.running("reliamq", "relay") as relay, project.running("reliamq", "run", "--workers", "2") as run:
        assert_exactly_once(project, 24)
        assert (relay.stop(), run.stop()) == (0, 0)

    assert run.log.read_text().count("was killed by signal 9") >= 1
    assert sorted(marker.name for marker in project.folder.glob("died-*")) == ["died-14", "died-5"]


@matrix()
def test_repeated_kills_neither_lose_nor_duplicate_an_effect(project: Project) -> None:
    is_serial = project.url.startswith("sqlite")
    project.configure("RELIAMQ['worker'] = {'lease': '2s'}")
    place_orders(project, 400, crashes={}, seconds=0.015 if is_serial else 0.1)

    with project.running("reliamq", "relay"):
        for _ in range(12):
            before = packed(project)
            with project.running("reliamq", "run", "--workers", "2"):
                wait_until(lambda: packed(project) > before or before == 400)  # noqa: B023  # it is called at once
                time.sleep(random.uniform(0, 0.1))
        with project.running("reliamq", "run", "--workers", "2"):
            assert_exactly_once(project, 400)
