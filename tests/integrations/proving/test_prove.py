"""`reliamq prove` with real processes: kills lose no message, and every broken rule is detected."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.integrations.cli import RELIAMQ
from tests.support.run import is_running
from tests.support.tiers import soak
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS, TIMEOUT_SECONDS
from tests.support.waiting import wait_until

pytestmark = pytest.mark.xdist_group("prove")  # each test starts six processes, so they run serially

PROVE = [*RELIAMQ, "prove"]

BROKEN = [
    ("commit-then-send", "lost"),
    ("forget-confirm", "lost"),
    ("ack-first", "lost"),
    ("no-idempotency", "doubled"),
]

LATE_APPLICATIONS = """
import time
import reliamq.cli.proving.roles as roles

remaining_orders = roles._remaining_orders

def remaining_orders_after_a_delay(*arguments):
    time.sleep(5)
    return remaining_orders(*arguments)

roles._remaining_orders = remaining_orders_after_a_delay
"""


def prove(
    *arguments: str,
    timeout: float = PROGRAM_TIMEOUT_SECONDS,
    input: str | None = None,
    environment: dict[str, str] | None = None,
) -> tuple[int, dict[str, int]]:
    done = subprocess.run(
        [*PROVE, "--json", *arguments],
        capture_output=True,
        text=True,
        timeout=timeout,
        input=input,
        env=os.environ | (environment or {}),
    )
    sys.stderr.write(done.stderr[-3000:])  # pytest shows the errors of crashed processes if the test fails
    assert done.returncode in (0, 1)
    return done.returncode, json.loads(done.stdout.splitlines()[-1])


def test_kills_neither_lose_nor_duplicate_nor_reorder_a_message(tmp_path: Path) -> None:
    code, counters = prove("--messages", "60", "--seed", "7", "--report", str(tmp_path / "report.html"))

    assert code == 0
    assert counters["kills"] >= 5
    assert (counters["messages"], counters["rolled_back"], counters["unplaced"], counters["crashes"]) == (60, 3, 0, 0)
    assert counters["committed"] == counters["effects"] == 57
    assert [counters[name] for name in ("lost", "doubled", "reordered", "phantom")] == [0, 0, 0, 0]
    page = (tmp_path / "report.html").read_text()
    assert "lost 0 · doubled 0" in page
    assert "http" not in page.replace("http-equiv", "")


@pytest.mark.soak
def test_a_timed_run_places_orders_and_then_checks_them() -> None:
    code, counters = prove("--seconds", "1")

    assert code == 0
    assert counters["kills"] >= 5
    assert counters["messages"] == counters["committed"] + counters["rolled_back"]
    assert counters["committed"] == counters["effects"] > 0


SLOW_STARTUP = """
import time
import reliamq.cli.proving.roles as roles
place, late = roles._place, [2.0]
def place_late(*arguments):
    time.sleep(late.pop() if late else 0)
    return place(*arguments)
roles._place = place_late
"""


@pytest.mark.soak
def test_a_run_passes_if_startup_takes_longer_than_the_kill_interval(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(SLOW_STARTUP)
    code, counters = prove("--messages", "20", "--kill-every", "0.05", environment={"PYTHONPATH": str(tmp_path)})

    assert code == 0
    assert counters["kills"] >= 5
    assert counters["committed"] == counters["effects"] == 19


@pytest.mark.soak
@pytest.mark.parametrize("fixture", ["postgresql_url", "mysql_url"])
def test_a_run_passes_on_a_database_server(request: pytest.FixtureRequest, fixture: str) -> None:
    url: str = request.getfixturevalue(fixture)

    code, counters = prove("--messages", "200", "--database", url)

    assert code == 0
    assert counters["kills"] >= 5
    assert counters["committed"] == counters["effects"] == 190


@pytest.mark.parametrize(
    ("rule", "counter"),
    [pytest.param(*case, marks=pytest.mark.full if case[0] == "ack-first" else pytest.mark.soak) for case in BROKEN],
)
def test_a_broken_rule_is_caught(rule: str, counter: str) -> None:
    code, counters = prove("--break", rule, "--messages", "300", "--deadline", "3")

    assert code == 1
    assert counters[counter] > 0


@pytest.mark.soak
@pytest.mark.parametrize(("rule", "counter"), [("forget-confirm", "lost"), ("no-idempotency", "doubled")])
def test_a_broken_rule_is_caught_if_the_applications_start_last(rule: str, counter: str, tmp_path: Path) -> None:
    """Relays and workers are idle at first, and killing them then reveals nothing."""
    (tmp_path / "sitecustomize.py").write_text(LATE_APPLICATIONS)

    code, counters = prove(
        *("--break", rule, "--messages", "300", "--deadline", "3", "--kill-every", "60"),
        environment={"PYTHONPATH": str(tmp_path)},
    )

    assert code == 1
    assert counters[counter] > 0


@pytest.mark.full
def test_bodies_from_the_input_are_counted() -> None:
    lines = [json.dumps({"key": f"k{number % 3}", "text": "ä" * number}) for number in range(40)]

    code, counters = prove("--input", "-", "--kill-every", "0", input="\n".join(lines))

    assert code == 0
    assert (counters["messages"], counters["rolled_back"]) == (40, 2)
    assert counters["effects"] == 38


@pytest.mark.full
@pytest.mark.parametrize("number", [signal.SIGINT, *soak(signal.SIGTERM)])
def test_an_interruption_stops_every_process_and_checks_the_partial_results(tmp_path: Path, number: int) -> None:
    process = subprocess.Popen(
        [*PROVE, "--messages", "100000", "--json"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "TMPDIR": str(tmp_path)},
    )
    descendants = wait_for_descendants(process.pid)
    wait_until(lambda: any(ledger.stat().st_size for ledger in tmp_path.glob("*/ledger/application-*")))
    process.send_signal(number)
    output, stderr = process.communicate(timeout=TIMEOUT_SECONDS)

    counters = json.loads(output.splitlines()[-1])
    assert process.returncode == 130, stderr
    assert counters["interrupted"] is True
    assert counters["committed"] == counters["effects"] + counters["in_flight"] > 0
    assert [counters[name] for name in ("lost", "false_confirms", "unbalanced", "unplaced")] == [0, 0, 0, 0]
    assert f"{counters['in_flight']} in flight, not checked" in stderr
    wait_for_exit(descendants)
    assert list(tmp_path.glob("reliamq-prove-*")) == []


FAILING_APPLICATION = """
import reliamq.cli.proving.roles as roles
place = roles._place
def place_or_fail(session, topic, plan, chosen):
    if chosen[0] == 30:
        raise RuntimeError("cannot be placed")
    return place(session, topic, plan, chosen)
roles._place = place_or_fail
"""


@pytest.mark.soak
def test_crashes_and_unplaced_orders_fail_the_run(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(FAILING_APPLICATION)  # every process of the prover imports it
    done = subprocess.run(
        [*PROVE, "--json", "--messages", "60", "--deadline", "10", "--report", str(tmp_path / "page.html")],
        capture_output=True,
        text=True,
        timeout=PROGRAM_TIMEOUT_SECONDS,
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
    )

    counters = json.loads(done.stdout.splitlines()[-1])
    assert done.returncode == 1
    assert (counters["lost"], counters["messages"]) == (0, 60)
    assert counters["committed"] + counters["rolled_back"] + counters["unplaced"] == 60
    assert counters["unplaced"] > 0
    assert counters["crashes"] > 0
    assert "application-0 exited with code 1: RuntimeError: cannot be placed" in done.stderr
    assert "planned orders were not placed" in done.stderr


SLOW_HANDLER = """
import functools, time
import reliamq.cli.proving.roles as roles
record = roles.record_effect
@functools.wraps(record)
def record_slowly(*arguments, **others):
    time.sleep(1)
    record(*arguments, **others)
roles.record_effect = record_slowly
"""


@pytest.mark.soak
def test_a_run_ends_if_no_remaining_worker_receives_a_message(tmp_path: Path) -> None:
    """The first worker receives all messages, so later kills find no worker with a message."""
    (tmp_path / "sitecustomize.py").write_text(SLOW_HANDLER)
    code, counters = prove(
        *("--break", "ack-first", "--messages", "20", "--workers", "1", "--deadline", "3"),
        environment={"PYTHONPATH": str(tmp_path)},
    )

    assert code == 1
    assert counters["lost"] + counters["in_flight"] > 0
    assert counters["kills"] >= 5


@pytest.mark.full
def test_killing_the_prover_leaves_no_process_behind(tmp_path: Path) -> None:
    process = subprocess.Popen(
        [*PROVE, "--messages", "100000"],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        env={**os.environ, "TMPDIR": str(tmp_path)},
    )
    descendants = wait_for_descendants(process.pid)
    process.kill()
    process.wait()

    wait_for_exit(descendants)


def wait_for_exit(processes: list[psutil.Process]) -> None:
    wait_until(lambda: not any(is_running(process) for process in processes))


def wait_for_descendants(pid: int) -> list[psutil.Process]:
    """Wait for the fork server and its six children."""
    prover = psutil.Process(pid)
    return wait_until(lambda: len(descendants := prover.children(recursive=True)) >= 7 and descendants)
