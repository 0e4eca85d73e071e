"""Django handlers across a failover of PostgreSQL."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.core.database.conftest import Pair, pair
from tests.integrations.django_project.project import Project
from tests.integrations.django_project.test_kills import backlog, place_orders
from tests.support.waiting import wait_until

__all__ = ["pair"]

pytestmark = [pytest.mark.full("postgresql"), pytest.mark.xdist_group("own databases")]


def project_on(pair: Pair, folder: Path, **options: object) -> Project:
    project = Project(folder / "project", Path(sys.executable), pair.primary.url("postgres"))
    entry = {"HOST": "127.0.0.1,127.0.0.1", "PORT": f"{pair.primary.port},{pair.standby.port}", "OPTIONS": options}
    project.configure(f"DATABASES['default'] |= {entry}")
    return project


@pytest.mark.parametrize("how", ["cancel", pytest.param("restart", marks=pytest.mark.soak)])
def test_no_acknowledged_message_lacks_its_effect_after_the_standby_is_promoted(
    pair: Pair, tmp_path: Path, how: str
) -> None:
    project = project_on(pair, tmp_path, target_session_attrs="read-write")
    place_orders(project, 1, crashes={})
    with project.running("reliamq", "relay"):
        wait_until(lambda: not pair.on_primary("SELECT 1 FROM reliamq_outbox"))
    pair.standby.process.stop()

    with project.running("reliamq", "run"):
        wait_until(lambda: pair.waiting_commits() == 2)
        pair.interrupt_commits(how)
        wait_until(lambda: len(pair.on_primary("SELECT 1 FROM reliamq_processed")) == 2)
        wait_until(lambda: pair.waiting_commits() == 2 or backlog(project) == 0)

        pair.fail_over()
        wait_until(lambda: backlog(project) == 0)

    assert pair.on_standby("SELECT text FROM testapp_note") == ["1"]
    assert len(pair.on_standby("SELECT 1 FROM reliamq_processed")) == 2
