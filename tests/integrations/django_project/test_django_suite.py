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
MAIN_PATHS = [
    "commits_or_rolls_back_with_its_transaction",
    "outside_of_a_transaction_is_refused",
    "with_another_body_is_reported",
    "a_duplicate_delivery_has_no_effect",
    "that_the_update_missed",
    "a_failure_undoes_the_effect",
    "cannot_end_its_transaction",
    "a_commit_in_doubt",
    "a_parked_row_is_requeued",
    "replayed_only_to_its_group",
    "only_the_deployment_checks",
    "commands_get_the_application",
    "the_write_of_a_factory_rolls_back",
    "an_async_factory_can_query",
]
"""Each string is part of the name of one test that `make test` runs."""


@matrix(full=["oldest-sqlite", "installed-mysql"])
def test_guard_connections_admin_checks_and_tasks_work_in_a_project(project: Project) -> None:
    project.configure("DATABASES['default']['ATOMIC_REQUESTS'] = True")
    if project.url.startswith("postgresql"):
        project.configure(SECONDARY_DATABASE)

    output = project.manage("test", "--noinput", "testapp")

    assert int(re.findall(r"Ran (\d+) tests", output)[0]) > 40
    assert "skipped" not in output


@pytest.mark.parametrize("project", ["installed-postgresql"], indirect=True)
def test_the_main_paths_work_on_postgresql(project: Project) -> None:
    output = project.manage("test", "--noinput", "testapp", *(f"-k{name}" for name in MAIN_PATHS))

    assert f"Ran {len(MAIN_PATHS)} tests" in output


@pytest.mark.full
@pytest.mark.parametrize("project", ["installed-postgresql"], indirect=True)
def test_the_outbox_works_with_concurrent_transactions_on_postgresql(project: Project) -> None:
    project.manage("test", "--noinput", "testapp.tests.test_outbox")
