"""`reliamq prove --migrate-to`: the run changes its broker while processes are killed."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from reliamq.cli.commands.prove import exit_code
from reliamq.cli.proving.move import TIMEOUT_SECONDS, Move
from tests.integrations.proving.test_output import INTERRUPTED, RESULT, printed
from tests.integrations.proving.test_prove import PROVE, prove
from tests.support.servers.cluster import free_ports
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.system.migration.brokers import run_broker

pytestmark = [pytest.mark.xdist_group("prove"), pytest.mark.timeout(1200)]

RUN_SECONDS = TIMEOUT_SECONDS + PROGRAM_TIMEOUT_SECONDS
STUCK = Move("kafka://new", is_complete=False, seconds=600, kills=3, confirmed=0, waiting_for=["a worker"])


def check_moved(code: int, counters: dict) -> None:
    move = counters["migration"]

    assert (code, move["is_complete"]) == (0, True)
    assert counters["committed"] == counters["effects"]
    assert move["kills"] > 0
    assert 0 < move["confirmed"] < counters["confirmed"]


def refusal(*arguments: str) -> str:
    done = subprocess.run([*PROVE, *arguments], capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS)

    assert done.returncode == 2, done.stderr
    assert "Traceback" not in done.stderr
    return done.stderr


@pytest.mark.full
def test_a_run_moves_between_two_embedded_brokers(tmp_path: Path) -> None:
    report = tmp_path / "report.html"

    check_moved(*prove("--migrate-to", f"embedded:///{tmp_path}/new.db", "--report", str(report), timeout=RUN_SECONDS))
    assert "new.db completed in" in report.read_text()


@pytest.mark.full("migration")
@pytest.mark.xdist_group("migration")
def test_a_run_moves_between_two_servers() -> None:
    with run_broker("postgresql", member_timeout_seconds=3) as old, run_broker("nats", member_timeout_seconds=3) as new:
        arguments = ("--broker", old.url, "--migrate-to", new.url, "--kill-every", "2")
        check_moved(*prove(*arguments, timeout=RUN_SECONDS, environment={"RELIAMQ_DURABILITY": "fsynced"}))


@pytest.mark.full
@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["embedded:///{folder}/old.db"], "is the broker on which the run starts"),
        (["embedded:///{folder}/./old.db"], "is the broker on which the run starts"),
        (["memory://"], "is in the memory of one process"),
        (["redis://127.0.0.1:{port}"], "127.0.0.1:{port}"),
        (["embedded:///{folder}/new.db", "--messages", "10"], "use --seconds"),
        (["embedded:///{folder}/new.db", "--break", "ack-first"], "give only one"),
    ],
    ids=["same URL", "same file", "memory", "unreachable", "messages", "break"],
)
def test_bad_input_is_refused_before_the_run(tmp_path: Path, arguments: list[str], error: str) -> None:
    values = {"folder": tmp_path, "port": free_ports(1, range(11_000, 12_000))[0]}
    arguments = [argument.format(**values) for argument in arguments]

    assert error.format(**values) in refusal("--broker", f"embedded:///{tmp_path}/old.db", "--migrate-to", *arguments)


def test_an_incomplete_move_fails_the_run_and_says_why() -> None:
    result = replace(RESULT, move=STUCK)

    assert exit_code(result) == 1
    assert printed(result)[0] == "the move to kafka://new was incomplete after 600.0 s; it was waiting for: a worker"
    assert printed(result)[-1] == "lost 0 · doubled 0 · reordered 0 · not moved"


def test_an_interrupted_move_is_no_violation() -> None:
    assert exit_code(replace(INTERRUPTED, move=STUCK)) == 130
