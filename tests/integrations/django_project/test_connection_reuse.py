"""With Django's default `CONN_MAX_AGE = 0`, a worker reuses PostgreSQL connections, and each is like a new one."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from tests.core.database.conftest import PORTS
from tests.integrations.django_project.project import Project
from tests.support.servers.cluster import free_ports
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.servers.postgresql import run_postgresql


def run_suite(folder: Path, url: str, *arguments: str) -> int:
    """Run tests of `testapp/reuse.py`, and return how many have passed."""
    project = Project(folder / "project", Path(sys.executable), url)
    project.configure("DATABASES['other'] = DATABASES['default'] | {'TEST': {'MIRROR': 'default'}}")
    output = project.manage("test", "--noinput", *arguments)
    return int(re.findall(r"Ran (\d+) test", output)[0])


@pytest.mark.full
def test_a_reused_connection_has_no_session_state(postgresql_url: str, tmp_path: Path) -> None:
    assert run_suite(tmp_path, postgresql_url, "testapp.reuse.ResetTests") == 1


@pytest.mark.full("postgresql")
def test_reuse_is_off_if_django_opens_connections_differently(postgresql_url: str, tmp_path: Path) -> None:
    assert run_suite(tmp_path, postgresql_url, "testapp.reuse.ChangedDjangoTests") == 2


@pytest.mark.full("postgresql")
@pytest.mark.xdist_group("own databases")
def test_connections_are_reused_only_where_that_is_safe(tmp_path: Path) -> None:
    (port,) = free_ports(1, PORTS)
    with run_postgresql(port=port, timezone="Asia/Tokyo") as server:
        assert run_suite(tmp_path, server.url("postgres"), "testapp.reuse.ReuseTests") > 10


@pytest.mark.full("postgresql")
def test_connections_to_a_pooler_are_not_reused(postgresql_url: str, tmp_path: Path) -> None:
    with run_pgbouncer(postgresql_url) as pooled:
        project = Project(tmp_path / "project", Path(sys.executable), pooled)
        project.manage("migrate", "--run-syncdb")
        program = "from testapp.reuse import count_connections; print('connections:', count_connections())"

        assert "connections: 3" in project.manage("shell", "--command", program)
