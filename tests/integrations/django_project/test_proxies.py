"""`PROXY_KEEPS_SESSIONS` applies to Django's connections, and to those that reliamq opens to the same database."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.integrations.django_project.project import Project
from tests.support.servers.session_proxy import SessionProxy

PROGRAM = """
from django.db import connection
from reliamq.django import app
from reliamq.django.connections import limit_orphaned_transactions
from testapp.reuse import count_connections

connection.ensure_connection()
limit_orphaned_transactions(connection)
print("connections:", count_connections(), app.settings.database)
"""


@pytest.mark.full("postgresql")
def test_a_proxy_is_a_pooler_until_it_is_stated_to_keep_sessions(postgresql_url: str, tmp_path: Path) -> None:
    with SessionProxy(postgresql_url) as proxy:
        project = Project(tmp_path / "project", Path(sys.executable), proxy.url)
        project.manage("migrate", "--run-syncdb")
        assert "connections: 3" in project.manage("shell", "--command", PROGRAM)
        assert b"tcp_keepalives_idle" not in proxy.sent

        project.configure("DATABASES['default']['PROXY_KEEPS_SESSIONS'] = ' True '")
        assert f"connections: 1 {proxy.stated_url}" in project.manage("shell", "--command", PROGRAM)
        assert b"tcp_keepalives_idle" in proxy.sent


@pytest.mark.full("postgresql")
def test_the_deployment_checks_show_what_is_accepted(postgresql_url: str, tmp_path: Path) -> None:
    with SessionProxy(postgresql_url) as proxy:
        project = Project(tmp_path / "project", Path(sys.executable), proxy.url)
        name = f"loses:database-{proxy.url.partition('@')[2]}:fsync"
        project.configure(
            f"DATABASES['default']['PROXY_KEEPS_SESSIONS'] = True\nRELIAMQ['accepted_findings'] = [{name!r}]"
        )

        output = project.manage("check", "--deploy", "--tag", "reliamq", "--fail-level", "CRITICAL")

    accepted = [line for line in output.splitlines() if "(reliamq.I001) Accepted" in line]
    assert any("fsync is off" in line for line in accepted)
    assert any("proxy_keeps_sessions states that" in line for line in accepted)
