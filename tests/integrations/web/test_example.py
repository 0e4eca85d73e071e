"""The README and the tests of the FastAPI example, and the programs of the manual's page on web frameworks."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from tests import ROOT
from tests.integrations.django_project.project import GENERATED_FILES, running
from tests.integrations.django_project.test_example import STEP
from tests.support.brokers import ON
from tests.support.docs import python, titled
from tests.support.installing import system_program
from tests.support.servers.cluster import free_ports, is_listening
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.support.waiting import wait_until

EXAMPLE = ROOT / "examples" / "fastapi"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return Path(shutil.copytree(EXAMPLE, tmp_path / "shop", ignore=GENERATED_FILES))


@pytest.mark.parametrize("database", ["sqlite", pytest.param("postgresql", marks=pytest.mark.soak)])
@pytest.mark.full("tutorial")
def test_the_readme_of_the_example_runs_as_it_is_written(
    database: str, folder: Path, request: pytest.FixtureRequest
) -> None:
    shop, partners = map(str, free_ports(2, range(11_000, 12_000)))
    for file in (folder / "README.md", folder / "service.py"):
        file.write_text(re.sub("800[01]", lambda port: shop if port[0] == "8000" else partners, file.read_text()))
    environment = {**os.environ, "no_proxy": "127.0.0.1", "NO_PROXY": "127.0.0.1"}
    if database == "postgresql":
        environment["RELIAMQ_DATABASE"] = request.getfixturevalue("postgresql_url")

    def prints(command: list[str], expected: str) -> bool:
        done = subprocess.run(
            command, cwd=folder, env=environment, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return expected.strip("… \n") in done.stdout

    with ExitStack() as processes:
        for line, expected in STEP.findall((folder / "README.md").read_text()):
            name, *arguments = shlex.split(line)
            command = (
                [system_program("curl", "curl"), *arguments]
                if name == "curl"
                else [sys.executable, "-m", name, *arguments]
            )
            if name == "uvicorn":
                processes.enter_context(running(command, folder, environment))
                wait_until(partial(is_listening, int(arguments[-1])))
            elif name == "curl" and "-d" not in arguments:
                wait_until(partial(prints, command, expected))
            else:
                assert prints(command, expected)


def test_the_tests_of_the_example_need_no_sleep_and_no_conftest() -> None:
    tests = (EXAMPLE / "test_service.py").read_text()

    assert "sleep" not in tests
    assert not (EXAMPLE / "conftest.py").exists()


@pytest.mark.soak
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in ("kafka", "rabbitmq", "redis")]
)
def test_the_same_tests_pass_on_a_real_broker_with_postgresql(
    name: str, folder: Path, postgresql_url: str, request: pytest.FixtureRequest
) -> None:
    broker = ON[name](request.getfixturevalue(name))
    variables = {"RELIAMQ_TEST_BROKER": broker.url, "RELIAMQ_TEST_DATABASE": postgresql_url}

    assert "2 passed" in python(folder, "-m", "pytest", "test_service.py", **variables)


DRIVER = """
import threading
from starlette.testclient import TestClient
import web_shop
from reliamq import sync
from web_views import site

billed = threading.Semaphore(0)
web_shop.print = lambda line: (print(line), billed.release())
for path in ("/orders/1", "/announcements/2"):
    assert site.test_client().post(path).status_code == 200
sync.close()
with TestClient(web_shop.api) as client:
    assert client.post("/orders", json={"order": 3}).status_code == 200
    assert all(billed.acquire(timeout=90) for _ in range(3))
"""


@pytest.mark.full("tutorial")
def test_the_programs_of_the_manual_run_and_pass_mypy_strict_as_the_example_does(folder: Path) -> None:
    for title in ("web_shop.py", "web_views.py"):
        (folder / title).write_text(titled("guides/web-frameworks.md", title))

    assert sorted(python(folder, "-c", DRIVER).splitlines()) == [
        f"order {number} is billed in EUR" for number in (1, 2, 3)
    ]
    # With the settings and the cache of "make types"
    python(ROOT, "-m", "mypy", "--config-file", str(ROOT / "pyproject.toml"), str(folder))
