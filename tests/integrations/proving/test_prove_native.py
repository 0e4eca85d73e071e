"""`reliamq prove --connection`: orders are placed and handled on native connections while processes are killed."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from tests.integrations.proving.test_prove import BROKEN, PROVE, prove
from tests.support.tiers import soak

pytestmark = pytest.mark.xdist_group("prove")

WITHOUT_SESSIONS = """
import reliamq.cli.proving.roles as roles
roles._place = roles._apply_async = roles.record_effect = None
"""
WITHOUT_ASYNCPG = """
import sys
sys.modules["asyncpg"] = None
"""


@pytest.mark.full
@pytest.mark.parametrize("connection", ["asyncpg.Connection", *soak("psycopg.AsyncConnection", "psycopg.Connection")])
def test_nothing_is_lost_doubled_or_reordered(connection: str, postgresql_url: str, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_SESSIONS)
    report = tmp_path / "report.html"

    code, counters = prove(
        *("--database", postgresql_url, "--connection", connection, "--seconds", "1", "--report", str(report)),
        environment={"PYTHONPATH": str(tmp_path)},
    )

    assert code == 0
    assert counters["kills"] >= 5
    assert counters["committed"] == counters["effects"] > 0
    assert connection in report.read_text()


@pytest.mark.soak
@pytest.mark.parametrize(("rule", "counter"), BROKEN)
def test_a_broken_rule_is_caught(rule: str, counter: str, postgresql_url: str) -> None:
    code, counters = prove(
        *("--database", postgresql_url, "--connection", "asyncpg.Connection"),
        *("--break", rule, "--messages", "300", "--deadline", "3"),
    )

    assert code == 1
    assert counters[counter] > 0


@pytest.mark.soak
def test_a_driver_that_is_not_installed_is_reported(postgresql_url: str, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_ASYNCPG)

    done = subprocess.run(
        [*PROVE, "--database", postgresql_url, "--connection", "asyncpg.Connection"],
        capture_output=True,
        text=True,
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
    )

    assert done.returncode == 2
    assert "pip install 'asyncpg'" in " ".join(done.stderr.split())
