"""A view places orders, and workers are killed again and again: each order has its effects once (I1, I2)."""

from __future__ import annotations

import random
import time

import anyio
from pydantic import BaseModel

from reliamq import Reliamq, Settings
from tests.integrations.django_project.project import Project, eventually
from tests.support.django_fixtures import matrix

PLACE = """
from django.core.management import call_command
from django.test import Client

call_command("migrate", run_syncdb=True)
for number in range({count}):
    assert Client().post("/orders/", {{"account": f"a{{number % 8}}", "amount": number}}).status_code == 201
"""


class Anything(BaseModel):
    """The test only counts messages."""


def place_orders(project: Project, count: int, *, deaths: dict[int, str], seconds: float = 0) -> None:
    project.configure(f"DEATHS, SECONDS = {deaths}, {seconds}")
    project.manage("shell", "--command", PLACE.format(count=count))


def packed(project: Project) -> int:
    return int(project.rows("SELECT count(*) FROM trials_note")[0][0])


def unfinished(project: Project) -> int:
    async def ask() -> int:
        app = Reliamq(Settings(broker=f"embedded:///{project.folder}/broker.db"))
        app.topic("orders", Anything, groups=["accounting", "packing"])
        return sum(group.unfinished for group in (await app.status()).groups or ())

    return anyio.run(ask)


def assert_once(project: Project, count: int) -> None:
    """Wait until no message can come again, and count the effects."""
    eventually(lambda: project.rows("SELECT count(*) FROM reliamq_processed") == [(2 * count,)])
    eventually(lambda: unfinished(project) == 0)
    assert sorted(int(text) for (text,) in project.rows("SELECT text FROM trials_note")) == list(range(1, count + 1))
    assert project.rows("SELECT sum(charged) FROM shop_account") == [(sum(range(count)),)]


@matrix("newest-postgresql")
def test_workers_that_die_before_and_after_their_commit_leave_each_effect_once(project: Project) -> None:
    place_orders(project, 24, deaths={5: "before the commit", 14: "after the commit"})

    with project.running("reliamq", "relay") as relay, project.running("reliamq", "run", "--workers", "2") as run:
        assert_once(project, 24)
        assert (relay.stop(), run.stop()) == (0, 0)

    assert run.log.read_text().count("was killed by signal 9") >= 1
    assert sorted(one.name for one in project.folder.glob("died-*")) == ["died-14", "died-5"]


@matrix()
def test_workers_that_are_killed_again_and_again_leave_each_effect_once(project: Project) -> None:
    is_one_at_a_time = project.url.startswith("sqlite")
    place_orders(project, 400, deaths={}, seconds=0.015 if is_one_at_a_time else 0.1)

    with project.running("reliamq", "relay"):
        for _ in range(12):
            before = packed(project)
            with project.running("reliamq", "run", "--workers", "2"):
                eventually(lambda: packed(project) > before or before == 400)  # noqa: B023  # it is called at once
                time.sleep(random.uniform(0, 0.1))
        with project.running("reliamq", "run", "--workers", "2"):
            assert_once(project, 400)
