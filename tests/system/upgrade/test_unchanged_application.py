"""An application for version 0.3 runs today with no change to its code, settings, permissions or tables."""

import re
import subprocess
import sys
from contextlib import ExitStack
from itertools import count

import psutil
import pytest

from tests.core.database.conftest import query, with_driver
from tests.integrations.cli import RELIAMQ
from tests.system.upgrade.conftest import Deployment, Process
from tests.system.upgrade.permissions import broker_user, database_user
from tests.system.upgrade.released import RELEASE_0_3, environment, extract_released, read_released_file
from tests.system.upgrade.test_upgrade import check, missing

pytestmark = [pytest.mark.full("upgrade"), pytest.mark.timeout(1800)]

SERVICE = "tests.system.upgrade.service"
SCHEMA = """
    SELECT concat_ws(' ', table_name, column_name, data_type, character_maximum_length, is_nullable, column_default)
    FROM information_schema.columns WHERE table_schema = 'public' AND table_name LIKE 'reliamq%'
    UNION SELECT indexdef FROM pg_indexes WHERE tablename LIKE 'reliamq%'
    UNION SELECT concat_ws(' ', relname, reloptions) FROM pg_class WHERE relname LIKE 'reliamq%'
    ORDER BY 1
"""


class Production(Deployment):
    """The service with the production profile, default timeouts, and a broker user for each role."""

    def __init__(self, folder, brokers: dict[str, str], owner_url: str, durability: str | None) -> None:
        super().__init__(folder, "", with_driver(owner_url, "psycopg"), None, None)
        self._brokers = brokers
        self._numbers = count()
        self._settings = {
            "RELIAMQ_APP": f"{SERVICE}:app",
            "RELIAMQ_PROFILE": "production",
            "RELIAMQ_DATABASE": self.database,
            **({} if durability is None else {"RELIAMQ_DURABILITY": durability}),
        }

    def install(self, owner_url: str) -> None:
        """Let version 0.3 create the topics and tables. Later processes may not create tables."""
        self.run(RELEASE_0_3, "declarer", "declare")
        self._settings["RELIAMQ_DATABASE"] = with_driver(database_user(owner_url), "psycopg")

    def run(self, version: str, role: str, *arguments: str) -> None:
        self._start_as(version, role, *arguments).wait_for_success()

    def deploy(self, version: str) -> tuple[Process, Process]:
        """Return a new worker and a new relay, as soon as both are ready."""
        return self._serve(version, "worker", "run"), self._serve(version, "relay", "relay")

    def _serve(self, version: str, role: str, command: str) -> Process:
        health = self.folder / f"{next(self._numbers)}.health"
        process = self._start_as(version, role, command, "--health-file", str(health))
        process.wait_until(lambda: health.exists() and "not ready" not in health.read_text())
        for child in psutil.Process(process.pid).children(recursive=True):  # they run the handlers
            self._logs[child.pid] = self._logs[process.pid]
        return process

    def _start_as(self, version: str, role: str, command: str, *options: str) -> Process:
        variables = {**environment(version), **self._settings, "RELIAMQ_BROKER": self._brokers[role]}
        program = ["-m", SERVICE] if command in ("place", "fail", "replay") else RELIAMQ[1:]
        name = f"{version}-{role}-{command}-{next(self._numbers)}"
        return self.spawn(name, [*program, command, *options], variables)

    def is_drained(self) -> bool:
        return not missing(self, self.placed())

    def lines(self, logs: str, pattern: str) -> list[str]:
        """Return the matching lines of the logs whose names begin with `logs`."""
        lines = [line for log in self.folder.glob(f"{logs}*.log") for line in log.read_text().splitlines()]
        return [line for line in lines if re.search(pattern, line)]


@pytest.fixture(
    params=[pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in ("kafka", "rabbitmq", "redis")]
)
def production(request, tmp_path, postgresql_url):
    cluster = request.getfixturevalue(request.param)
    with ExitStack() as stack:
        brokers = {role: broker_user(request.param, cluster, role, stack) for role in ("declarer", "relay", "worker")}
        production = Production(tmp_path, brokers, postgresql_url, cluster.durability)
        stack.callback(production.close)
        production.install(postgresql_url)
        yield production


def test_a_deploy_and_its_rollback_need_no_further_permission_or_table(production, postgresql_url):
    schema = query(postgresql_url, SCHEMA)
    worker, relay = production.deploy(RELEASE_0_3)
    production.run("today", "declarer", "declare")

    for old, new in [(RELEASE_0_3, "today"), ("today", RELEASE_0_3)]:
        production.run(old, "worker", "fail")
        for process in (worker, relay):  # leaves a backlog on the broker, and then one in the outbox
            process.stop()
            production.run(old, "relay", "place")

        worker, relay = production.deploy(new)
        production.run(new, "worker", "replay")
        worker.wait_until(production.is_drained)
        production.run(new, "worker", "reconcile", "--strict")

    newer = production.deploy("today")
    production.run("today", "relay", "place")
    worker.wait_until(production.is_drained)
    production.run("today", "worker", "status")
    for process in (worker, relay, *newer):
        process.stop()

    check(production)
    assert {effect.version for effect in production.effects()} == {RELEASE_0_3, "today"}
    assert query(postgresql_url, SCHEMA) == schema
    assert production.lines("today-worker", "lacks a permission|permission denied") == []
    assert production.lines("today", r"\bERROR\b(?!.*not by this version)") == []
    # A relay of 0.3 that may not read checkpoints leaves a connection open when it stops
    assert production.lines(RELEASE_0_3, r"\bERROR\b(?! aiormq|.*OneShotCallback|.*not by this version)") == []


def test_both_versions_create_the_same_tables(postgresql_url, tmp_path):
    settings = {"RELIAMQ_BROKER": "memory://", "RELIAMQ_DATABASE": postgresql_url}
    program = "import anyio, reliamq; anyio.run(reliamq.Reliamq().create_tables)"
    schemas = []
    for version in (RELEASE_0_3, "today"):
        query(postgresql_url, "DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        subprocess.run([sys.executable, "-c", program], cwd=tmp_path, env=environment(version) | settings, check=True)
        schemas.append(query(postgresql_url, SCHEMA))

    assert schemas[0] == schemas[1] != []


def run_tests(folder) -> None:
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    done = subprocess.run(command, cwd=folder, env=environment("today"), capture_output=True, text=True)

    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("example", ["examples/checkout", "examples/fastapi"])
def test_the_tests_of_an_example_pass(example, tmp_path):
    extract_released(RELEASE_0_3, tmp_path, example)

    run_tests(tmp_path / example)


def test_the_tests_of_the_manual_pass(tmp_path):
    pages = "".join(read_released_file(RELEASE_0_3, f"docs/guides/{name}.md") for name in ("testing", "sagas"))
    files = dict(re.findall(r'```python title="(.+?)"\n(.*?)```', pages, re.DOTALL))
    for name in ("wallet.py", "test_wallet.py", "checkout_saga.py", "test_checkout_saga.py"):
        (tmp_path / name).write_text(files[name])

    run_tests(tmp_path)
