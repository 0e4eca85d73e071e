"""The alert rules, evaluated by promtool on given time series."""

import subprocess
from pathlib import Path

import pytest

from tests.support.installing.programs import system_program
from tests.support.timeouts import TIMEOUT_SECONDS


@pytest.mark.full
def test_lasting_problems_fire_an_alert_and_passing_ones_do_not() -> None:
    command = [system_program("promtool", "prometheus"), "test", "rules", Path(__file__).with_name("alert_cases.yml")]

    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)

    assert done.returncode == 0, done.stdout + done.stderr
