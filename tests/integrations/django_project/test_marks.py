"""A Django project marks its servers, and its web processes check the database's mark."""

import pytest

from tests.integrations.django_project.project import Project
from tests.integrations.django_project.test_startup import ADD


@pytest.mark.full
def test_a_web_process_of_another_environment_adds_nothing(project: Project) -> None:
    project.environment["RELIAMQ_ENVIRONMENT"] = "production"
    project.manage("migrate")
    project.manage("reliamq", "environment", "mark", "--yes")
    project.manage("shell", "-c", ADD)

    del project.environment["RELIAMQ_ENVIRONMENT"]
    assert "belongs to environment 'production'" in project.manage("shell", "-c", ADD, code=1)
    assert project.rows("SELECT count(*) FROM reliamq_outbox") == [(1,)]
