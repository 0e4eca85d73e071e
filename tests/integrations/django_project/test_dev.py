"""`manage.py reliamq dev` and the option `--ui`, as real processes."""

from __future__ import annotations

import re

import httpx
import pytest

from tests.integrations.cli import RELIAMQ
from tests.integrations.django_project.project import Project
from tests.integrations.django_project.test_startup import ADD
from tests.support.dev_command import READY, WAITING, replace_in, running_dev
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.support.waiting import wait_until


@pytest.mark.full
def test_manage_py_reloads_and_survives_a_syntax_error(project: Project) -> None:
    handlers = project.folder / "shop" / "handlers.py"
    setup = "print('set up in', os.getpid(), flush=True)"
    replace_in(project.folder / "manage.py", "    execute_from", f"    {setup}\n    execute_from")
    project.manage("migrate")
    project.manage("shell", "-c", ADD)

    command = [project.python, project.folder / "manage.py", "reliamq", "dev", "--port", "0"]
    with running_dev(command, project.folder, project.environment) as dev:
        wait_until(lambda: dev.lines("handled"))
        assert f"set up in {dev.child().pid}" in dev.output

        replace_in(handlers, "+ placed.amount", "+ 100 placed.amount")
        dev.wait_for(WAITING)
        assert re.search(r'handlers\.py", line \d+\n(.*\n)+SyntaxError', dev.output)

        replace_in(handlers, "100 placed", "100 * placed")
        project.manage("shell", "-c", ADD)
        wait_until(lambda: len(dev.lines("handled")) == 2)
        assert dev.stop() == 0

    assert project.rows("SELECT charged FROM shop_account") == [(505,)]


@pytest.mark.full
@pytest.mark.parametrize(("name", "line"), [("run", "consuming from"), ("relay", "relaying from")])
def test_manage_py_serves_the_dashboard_beside_a_worker_or_a_relay(project: Project, name: str, line: str) -> None:
    project.manage("migrate")

    command = [project.python, project.folder / "manage.py", "reliamq", name, "--ui", "0"]
    with running_dev(command, project.folder, project.environment) as service:
        service.wait_for(line)
        service.wait_for("log in with your name and this password")
        with httpx.Client(base_url=service.url, timeout=PROGRAM_TIMEOUT_SECONDS, trust_env=False) as client:
            for page in ("", "system", "reconciliation", "repair"):
                assert "cannot be read:" not in client.get(page).raise_for_status().text
        project.manage("reliamq", "status", "--all")
        assert service.stop() == 0


@pytest.mark.soak
def test_without_manage_py_the_command_also_survives_a_syntax_error_at_the_start(project: Project) -> None:
    handlers = project.folder / "shop" / "handlers.py"
    project.manage("migrate")
    replace_in(handlers, "def charge(", "def charge((")

    command = [*RELIAMQ, "dev", "reliamq.django.entry:app", "--no-ui"]
    with running_dev(command, project.folder, project.environment) as dev:
        dev.wait_for(WAITING)
        assert re.search(r"SyntaxError.*handlers\.py:\d+", dev.output)

        replace_in(handlers, "def charge((", "def charge(")
        dev.wait_for(READY)
        assert dev.stop() == 0
