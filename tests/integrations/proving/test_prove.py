"""The prover on real processes: nothing is lost under fire, and every broken rule is caught."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.integrations.cli import RELIAMQ
from tests.support.tiers import soak
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

pytestmark = pytest.mark.xdist_group("prove")  # six processes each: one after another

PROVE = [*RELIAMQ, "prove"]

BROKEN = [
    ("commit-then-send", "lost"),
    ("forget-confirm", "lost"),
    ("ack-first", "lost"),
    ("no-idempotency", "doubled"),
]

LATE_APPLICATIONS = """
import time
import reliamq.proving.roles as roles

remaining_orders = roles._remaining_orders

def remaining_orders_after_a_delay(*arguments):
    time.sleep(5)
    return remaining_orders(*arguments)

roles._remaining_orders = remaining_orders_after_a_delay
"""


def prove(
    *arguments: str, timeout: float = 280, input: str | None = None, environment: dict[str, str] | None = None
) -> tuple[int, dict[str, int]]:
    done = subprocess.run(
        [*PROVE, "--json", *arguments],
        capture_output=True,
        text=True,
        timeout=timeout,
        input=input,
        env=os.environ | (environment or {}),
    )
    sys.stderr.write(done.stderr[-3000:])  # the last words of processes that ended by themselves, where the test fails
    assert done.returncode in (0, 1)
    return done.returncode, json.loads(done.stdout.splitlines()[-1])


def test_under_fire_nothing_is_lost_doubled_or_reordered(tmp_path: Path) -> None:
    code, counters = prove("--messages", "200", "--seed", "7", "--report", str(tmp_path / "report.html"))

    assert code == 0
    assert counters["kills"] >= 5
    assert (counters["messages"], counters["rolled_back"], counters["unplaced"], counters["crashes"]) == (200, 10, 0, 0)
    assert counters["committed"] == counters["effects"] == 190
    assert [counters[name] for name in ("lost", "doubled", "reordered", "phantom")] == [0, 0, 0, 0]
    page = (tmp_path / "report.html").read_text()
    assert "lost 0 · doubled 0" in page
    assert "http" not in page.replace("http-equiv", "")


@pytest.mark.soak
def test_without_a_number_orders_are_placed_for_a_time_and_then_judged() -> None:
    code, counters = prove("--seconds", "1")

    assert code == 0
    assert counters["kills"] >= 5
    assert counters["messages"] == counters["committed"] + counters["rolled_back"]
    assert counters["committed"] == counters["effects"] > 0


LATE = """
import time
import reliamq.proving.roles as roles
place, late = roles._place, [2.0]
def place_late(*arguments):
    time.sleep(late.pop() if late else 0)
    return place(*arguments)
roles._place = place_late
"""


@pytest.mark.soak
def test_a_machine_on_which_starts_take_longer_than_kills_are_apart_proves_it_all_the_same(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(LATE)
    code, counters = prove("--messages", "20", "--kill-every", "0.05", environment={"PYTHONPATH": str(tmp_path)})

    assert code == 0
    assert counters["kills"] >= 5
    assert counters["committed"] == counters["effects"] == 19


# MariaDB's own differences are seen by the tests of the stores
@pytest.mark.soak
@pytest.mark.parametrize("fixture", ["postgresql_url", "mysql_url"])
def test_it_holds_on_a_database_server_too(request: pytest.FixtureRequest, fixture: str) -> None:
    url: str = request.getfixturevalue(fixture)

    code, counters = prove("--messages", "200", "--database", url)

    assert code == 0
    assert counters["kills"] >= 5
    assert counters["committed"] == counters["effects"] == 190


@pytest.mark.parametrize(
    ("rule", "counter"),
    [pytest.param(*one, marks=[] if one[0] == "ack-first" else pytest.mark.soak) for one in BROKEN],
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


def test_bodies_of_the_users_own_are_accounted_for() -> None:
    lines = [json.dumps({"key": f"k{number % 3}", "text": "ä" * number}) for number in range(40)]

    code, counters = prove("--input", "-", "--kill-every", "0", input="\n".join(lines))

    assert code == 0
    assert (counters["messages"], counters["rolled_back"]) == (40, 2)
    assert counters["effects"] == 38


@pytest.mark.parametrize("number", [signal.SIGINT, *soak(signal.SIGTERM)])
def test_an_interruption_ends_every_process_and_judges_what_can_be_judged(tmp_path: Path, number: int) -> None:
    process = subprocess.Popen(
        [*PROVE, "--messages", "100000", "--json"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "TMPDIR": str(tmp_path)},
    )
    family = _wait_for_all(process.pid)
    wait_until(lambda: any(one.stat().st_size for one in tmp_path.glob("*/ledger/application-*")))  # an order is placed
    process.send_signal(number)
    output, said = process.communicate(timeout=60)

    counters = json.loads(output.splitlines()[-1])
    assert process.returncode == 130, said
    assert counters["interrupted"] is True
    assert counters["committed"] == counters["effects"] + counters["in_flight"] > 0
    assert [counters[name] for name in ("lost", "false_confirms", "unbalanced", "unplaced")] == [0, 0, 0, 0]
    assert f"{counters['in_flight']} in flight, not checked" in said
    wait_until_gone(family)
    assert list(tmp_path.glob("reliamq-prove-*")) == []


SABOTEUR = """
import reliamq.proving.roles as roles
place = roles._place
def stumble(session, topic, plan, chosen):
    if chosen[0] == 30:
        raise RuntimeError("cannot be placed")
    return place(session, topic, plan, chosen)
roles._place = stumble
"""


@pytest.mark.soak
def test_a_process_that_ends_by_itself_and_what_it_did_not_place_are_no_pass(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(SABOTEUR)  # every process of the prover begins with it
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


IDLER = """
import functools, time
import reliamq.proving.roles as roles
record = roles.record_effect
@functools.wraps(record)
def take_time(*arguments, **others):
    time.sleep(1)
    record(*arguments, **others)
roles.record_effect = take_time
"""


@pytest.mark.soak
def test_a_proof_ends_though_what_is_lost_comes_to_no_worker_that_could_be_killed(tmp_path: Path) -> None:
    """All is delivered to the first worker; the kills after its own find nobody who has received a message."""
    (tmp_path / "sitecustomize.py").write_text(IDLER)
    code, counters = prove(
        *("--break", "ack-first", "--messages", "20", "--workers", "1", "--deadline", "3"),
        environment={"PYTHONPATH": str(tmp_path)},
    )

    assert code == 1
    assert counters["lost"] + counters["in_flight"] > 0
    assert counters["kills"] >= 5


def test_killing_the_prover_leaves_no_process_behind(tmp_path: Path) -> None:
    process = subprocess.Popen(
        [*PROVE, "--messages", "100000"],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        env={**os.environ, "TMPDIR": str(tmp_path)},
    )
    family = _wait_for_all(process.pid)
    process.kill()
    process.wait()

    wait_until_gone(family)


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def wait_until_gone(family: list[int]) -> None:
    wait_until(lambda: all(not Path(f"/proc/{pid}").exists() or _is_zombie(pid) for pid in family))


def _wait_for_all(pid: int) -> list[int]:
    """Until six processes run, besides the one that forks them."""
    deadline = time.monotonic() + 60
    while len(family := _family(pid)) < 7:
        assert time.monotonic() < deadline, family
        time.sleep(0.1)
    return family


def _children_of(pid: int) -> list[int]:
    done = subprocess.run(["/bin/ps", "-o", "pid=", "--ppid", str(pid)], capture_output=True, text=True)
    return [int(one) for one in done.stdout.split()]


def _family(pid: int) -> list[int]:
    children = _children_of(pid)
    return children + [one for child in children for one in _family(child)]


def _is_zombie(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().split(")")[1].split()[0] == "Z"
    except (OSError, IndexError):
        return not os.path.exists(f"/proc/{pid}")
