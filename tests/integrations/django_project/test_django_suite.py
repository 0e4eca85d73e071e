"""Runs the tests in `testapp/tests` with `manage.py test`, on Django's test database."""

from __future__ import annotations

import re

import pytest

from tests.integrations.django_project.project import Project
from tests.support.django_fixtures import matrix

SECONDARY_DATABASE = """
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3"}, "orders": DATABASES["default"]}
DATABASES["orders"].setdefault("OPTIONS", {}).update(sslmode="disable", server_side_binding=False)
DATABASE_ROUTERS = ["testapp.router.Router"]
RELIAMQ |= {"alias": "orders", "tables": {"prefix": "mq_", "schema": "Mess-ages"}}
"""


@matrix("installed-sqlite", full=["newest-sqlite", "installed-mysql"])
def test_guard_connections_admin_checks_and_tasks_work_in_a_project(project: Project) -> None:
    project.configure("DATABASES['default']['ATOMIC_REQUESTS'] = True")
    if project.url.startswith("postgresql"):
        project.configure(SECONDARY_DATABASE)

    output = project.manage("test", "--noinput", "testapp")

    assert int(re.findall(r"Ran (\d+) tests", output)[0]) > 40
    assert "skipped" not in output


@pytest.mark.parametrize("project", ["installed-postgresql"], indirect=True)
def test_the_outbox_and_the_inbox_work_with_concurrent_transactions_on_postgresql(project: Project) -> None:
    output = project.manage(
        "test", "--noinput", "testapp", "-k", "OutboxTests", "-k", "update_missed", "-k", "duplicate_delivery"
    )

    assert "Ran 7 tests" in output
