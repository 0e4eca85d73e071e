"""The synchronous test harness works under `manage.py test` and under pytest-django."""

from __future__ import annotations

import subprocess

import pytest

from tests.integrations.django_project.project import Project
from tests.support.django_fixtures import matrix
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

IN_MEMORY = "DATABASES['default'].pop('TEST', None)"
PYTEST_SUITE = """
import pytest
from django.test import SimpleTestCase
from testapp.sync_suite import Committing, RollingBack, check_handlers

from reliamq import ConfigurationError
from reliamq.django import app
from reliamq.testing import sync_fixture

stage = sync_fixture(app)

@pytest.mark.django_db
def test_mark(stage):
    check_handlers(stage)

def test_fixture(stage, admin_client):
    check_handlers(stage)

@pytest.mark.django_db(transaction=True)
def test_transactional_mark(stage):
    check_handlers(stage)

def test_transactional_fixture(stage, transactional_db):
    check_handlers(stage)

def test_without_a_database(stage):
    with pytest.raises(ConfigurationError, match="django_db"):
        stage.drain()

class Simple(SimpleTestCase):
    def test_without_a_database(self):
        pass
"""
QUIET_SUITE = """
from django.test import TestCase

from reliamq.django import app
from reliamq.testing import run_sync

class OrderTests(TestCase):
    def setUp(self):
        self.stage = self.enterContext(run_sync(app))

    def test_nothing_is_pending(self):
        self.stage.drain()
"""


def test_a_passing_run_prints_no_warning(project: Project) -> None:
    project.configure(IN_MEMORY)
    (project.folder / "quiet_suite.py").write_text(QUIET_SUITE)

    output = project.manage("test", "--noinput", "--verbosity=0", "quiet_suite")

    assert [line for line in output.splitlines() if not line.startswith(("--", "Ran ", "System check"))] == ["", "OK"]


@matrix(full=["installed-postgresql", "oldest-sqlite", "installed-mysql"])
def test_with_the_test_runner_of_django(project: Project) -> None:
    project.configure(IN_MEMORY)

    assert "\nOK\n" in project.manage("test", "--noinput", "testapp.sync_suite")


@pytest.mark.full
@pytest.mark.parametrize("project", ["installed-sqlite", "installed-postgresql"], indirect=True)
def test_with_pytest_django(project: Project) -> None:
    project.configure(IN_MEMORY)
    (project.folder / "test_suite.py").write_text(PYTEST_SUITE)

    done = subprocess.run(
        [project.python, "-m", "pytest", "--tb=short", "--log-cli-level=WARNING", "test_suite.py"],
        cwd=project.folder,
        env=project.environment,
        capture_output=True,
        text=True,
        timeout=PROGRAM_TIMEOUT_SECONDS,
    )

    assert done.returncode == 0, done.stdout + done.stderr
    assert "17 passed" in done.stdout
    assert "can be lost" not in done.stdout


@pytest.mark.full
@pytest.mark.parametrize("project", ["installed-sqlite"], indirect=True)
def test_a_missing_entry_in_installed_apps_is_named(project: Project) -> None:
    project.configure("INSTALLED_APPS = ['django.contrib.contenttypes']")
    program = "from reliamq import django, testing; testing.run_sync(django.app).__enter__()"

    with pytest.raises(AssertionError, match=r"add 'reliamq\.django' to INSTALLED_APPS"):
        project.manage("shell", "--command", program)
