"""Django handlers across a failover of PostgreSQL."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.core.database.conftest import Pair, pair
from tests.integrations.django_project.project import Project, eventually
from tests.integrations.django_project.test_kills import place_orders, unfinished

__all__ = ["pair"]

pytestmark = pytest.mark.xdist_group("own databases")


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
    place_orders(project, 1, deaths={})
    with project.running("reliamq", "relay"):
        eventually(lambda: not pair.on_primary("SELECT 1 FROM reliamq_outbox"))
    pair.standby.process.stop()

    with project.running("reliamq", "run"):
        eventually(lambda: pair.waiting_commits() == 2)
        pair.interrupt_commits(how)
        eventually(lambda: len(pair.on_primary("SELECT 1 FROM reliamq_processed")) == 2)
        eventually(lambda: pair.waiting_commits() == 2 or unfinished(project) == 0)

        pair.fail_over()
        eventually(lambda: unfinished(project) == 0)

    assert pair.on_standby("SELECT text FROM trials_note") == ["1"]
    assert len(pair.on_standby("SELECT 1 FROM reliamq_processed")) == 2
