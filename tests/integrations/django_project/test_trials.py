"""Runs the tests in ``trials/tests`` as a user runs tests: by ``manage.py test``, on Django's test database."""

from __future__ import annotations

import re

import pytest

from tests.integrations.django_project.project import Project
from tests.support.django_fixtures import matrix

NOTHING_BY_DEFAULT = """
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3"}, "orders": DATABASES["default"]}
DATABASES["orders"].setdefault("OPTIONS", {}).update(sslmode="disable", server_side_binding=False)
DATABASE_ROUTERS = ["trials.router.Router"]
RELIAMQ |= {"alias": "orders", "tables": {"prefix": "mq_", "schema": "Mess-ages"}}
"""


@matrix("newest-sqlite")
def test_guard_connections_admin_checks_and_tasks_work_in_a_project(project: Project) -> None:
    project.configure("DATABASES['default']['ATOMIC_REQUESTS'] = True")
    if project.url.startswith("postgresql"):
        project.configure(NOTHING_BY_DEFAULT)

    said = project.manage("test", "--noinput", "--failfast", "trials")

    assert int(re.findall(r"Ran (\d+) tests", said)[0]) > 40
    assert "skipped" not in said


@pytest.mark.parametrize("project", ["installed-postgresql"], indirect=True)
def test_the_outbox_works_with_concurrent_transactions_on_postgresql(project: Project) -> None:
    project.manage("test", "--noinput", "trials.tests.test_outbox")


@pytest.mark.parametrize("project", ["installed-postgresql"], indirect=True)
def test_a_duplicate_is_acknowledged_only_after_a_write_on_postgresql(project: Project) -> None:
    said = project.manage("test", "--noinput", "trials.tests.test_guard", "-k", "update_missed", "-k", "effect_once")

    assert "Ran 2 tests" in said
