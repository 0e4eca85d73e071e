"""A crash at any step neither loses the message nor duplicates its effect (O1, O2, O4, C1, C2, C5, I1, I2)."""

from __future__ import annotations

import signal
import sqlite3
import uuid
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import anyio
import pytest

from reliamq.backends import open_backend
from reliamq.spi import DeadLetterRecord
from tests.support.forked import exit_code_of
from tests.support.servers.kafka import KafkaCluster
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.system.crash.pipeline import Environment, run_role

PLACING = [("place", step) for step in ("before insert", "after insert", "after commit")]
"""Placing an order does not involve the broker."""
AT_THE_BROKER = [
    ("relay", "before claim"),
    ("relay", "after claim"),
    ("relay", "before send"),
    ("relay", "after confirm"),
    ("relay", "before delete"),
    ("relay", "after delete"),
    ("work", "after receive"),
    ("work", "before start"),
    ("work", "before effect commit"),
    ("work", "after effect commit"),
    ("work", "before ack"),
    ("work", "after ack"),
]
DEAD_LETTERING = [("reject", step) for step in ("before dead letter", "after dead letter", "before ack", "after ack")]
ROLES = ["place", "relay", "work"]
CRITICAL = [
    ("relay", "before send"),
    ("relay", "after confirm"),
    ("work", "before effect commit"),
    ("work", "after effect commit"),
    ("reject", "before dead letter"),
]
"""The steps on either side of each handover. The other steps run in `make test-full`."""
CONCURRENCY = 4


class Pipeline:
    """Runs each role in its own process."""

    def __init__(self, environment: Environment) -> None:
        self._environment = environment

    def run(self, role: str, step: str = "") -> int:
        log = self._environment.folder / f"{role}.log"
        code = exit_code_of(run_role, role, self._environment, step, log, timeout=PROGRAM_TIMEOUT_SECONDS)
        assert code in (0, -signal.SIGKILL), log.read_text()
        return code

    def crashes(self, role: str, step: str) -> None:
        """Run the roles up to this one, kill it at the step."""
        for earlier in ROLES[: ROLES.index(role)] if role in ROLES else ROLES[:2]:
            assert self.run(earlier) == 0
        assert self.run(role, step) == -signal.SIGKILL

    def check_a_crash(self, role: str, step: str) -> None:
        """Kill a role at a step, restart it, and check that the order is handled exactly once."""
        self.crashes(role, step)
        if role == "reject":
            assert self.run("reject") == 0
            self._check_dead_letter()
            return
        for again in ROLES[ROLES.index(role) :]:
            assert self.run(again) == 0
        self._check_effect()

    def _check_effect(self) -> None:
        """One order, one effect, nothing left to send."""
        database = sqlite3.connect(self._environment.folder / "database.db")
        try:
            assert database.execute("SELECT number FROM orders").fetchall() == [(1,)]
            assert database.execute("SELECT number FROM effects").fetchall() == [(1,)]
            assert database.execute("SELECT count(*) FROM reliamq_outbox").fetchall() == [(0,)]
        finally:
            database.close()

    def _check_dead_letter(self) -> None:
        """There is one dead letter, with the original bytes."""

        async def find() -> list[DeadLetterRecord]:
            async with open_backend(self._environment.broker).dead_letters() as dead_letters:
                return list(await dead_letters.find(topic=self._environment.topic))

        (record,) = anyio.run(find)
        assert record.message.body == b'{"number":1,"account":"ada"}'
        assert (record.message.key, record.group) == (b"ada", "g")
        assert "invalid order" in record.reason


@pytest.mark.parametrize(
    ("role", "step"),
    [
        pytest.param(*case, marks=[] if case in CRITICAL else pytest.mark.full)
        for case in (*PLACING, *AT_THE_BROKER, *DEAD_LETTERING)
    ],
)
def test_a_crash_at_this_step_loses_nothing_and_doubles_nothing(role: str, step: str, tmp_path: Path) -> None:
    Pipeline(Environment(tmp_path, f"embedded:///{tmp_path}/broker.db")).check_a_crash(role, step)


@pytest.mark.xdist_group("kafka")
@pytest.mark.soak
@pytest.mark.parametrize(
    "steps", [pytest.param(AT_THE_BROKER, id="steps"), pytest.param(DEAD_LETTERING, id="dead-letters")]
)
def test_on_kafka_a_crash_at_any_step_loses_nothing_and_doubles_nothing(
    steps: Sequence[tuple[str, str]], kafka: KafkaCluster, tmp_path: Path
) -> None:
    """Several side by side: they mostly wait for the session of a killed consumer to end."""
    url = f"{kafka.url}?session_timeout_seconds=6"

    def check(number: int) -> None:
        folder = tmp_path / str(number)
        folder.mkdir()
        environment = Environment(folder, url, f"crash-{uuid.uuid4()}", watch_seconds=7)
        Pipeline(environment).check_a_crash(*steps[number])

    with ThreadPoolExecutor(CONCURRENCY) as pool:
        checks = {step: pool.submit(check, number) for number, step in enumerate(steps)}
    failed = {step: error for step, done in checks.items() if (error := done.exception()) is not None}
    assert not failed
