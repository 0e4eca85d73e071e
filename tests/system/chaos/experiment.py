"""Runs one fault against a running deployment: inject, hold, heal and recover."""

import random
import time
from datetime import UTC, datetime, timedelta

from tests.system.chaos.deployment import APPLICATION
from tests.system.chaos.faults.definition import Scene
from tests.system.chaos.history import read_history
from tests.system.chaos.judge import Judge
from tests.system.chaos.laboratory import STEADY_SECONDS
from tests.system.chaos.reconciliation import ReconciliationJudge
from tests.system.chaos.result import Result

LONGEST_HOLD_SECONDS = 50
STALL_SECONDS = 100
"""Without any progress for this long after healing, the system counts as stalled."""
REACTION_SECONDS = 8
"""How long the operator waits for the reports of the other groups."""


class Experiment:
    def __init__(self, laboratory, fault, seed):
        self.result = Result(fault.name, seed)
        self.began_at = time.monotonic()

        self._laboratory = laboratory
        self._deployment = laboratory.deployment
        self._losses = laboratory.losses
        self._note = laboratory.timeline.add
        self._fault = fault
        self._scene = Scene(self._deployment, laboratory.timeline, random.Random(f"{seed}/{fault.name}"))
        self._reconciliation = ReconciliationJudge(laboratory, self._scene, self.result, self.began_at)
        self._replayed_since = None
        self._before_the_fault = f"{datetime.now(UTC) - timedelta(seconds=30):%Y-%m-%dT%H:%M:%SZ}"

    def run(self):
        judge = Judge(self._laboratory, self._scene, self.result, self.began_at)

        with self._fault.inject(self._scene) as expected:
            started_at = time.monotonic()
            self._note(f"FAULT {self._fault.title} (victims: {self._scene.worker}, {self._scene.relay})")
            self._hold(expected, started_at)
            judge.check_readiness(expected, started_at)
            ended_at = time.monotonic()
            self._note("HEALING")

        healed_at = time.monotonic()
        verified_until = datetime.now(UTC) - timedelta(seconds=5)
        self._note("HEALED")
        self._losses.allow(self._scene.losses)
        history, missing = self._recover(healed_at)

        judge.check_safety(history, missing)
        judge.check_liveness(history, healed_at)
        judge.check_logs(expected)
        self._reconciliation.check_after_recovery()
        if expected.progress:
            pause = history.longest_pause(started_at, ended_at, timed=expected.timed_progress)
            self.result.pause_seconds = round(pause, 1)

        # Otherwise each later replay would repeat the deployment's whole history, which takes minutes.
        if not self.result.failures:
            self._deployment.expire_sent_messages(created_before=verified_until)

        self.result.details = self._scene.details
        self.result.seconds = round(time.monotonic() - self.began_at)

    def _hold(self, expected, started_at):
        time.sleep(expected.seconds)
        while time.monotonic() < started_at + LONGEST_HOLD_SECONDS:
            if self._is_as_expected(expected):
                return
            time.sleep(1)

        if expected.progress and (idle := self._idle(expected)):
            self.result.paused_until_healed = True
            self._note(f"no progress during the fault: {', '.join(idle)}")

    def _is_as_expected(self, expected):
        if self._laboratory.still_ready(expected) or self._laboratory.silent_about_cause(expected, self.began_at):
            return False
        return not (expected.progress and self._idle(expected))

    def _idle(self, expected):
        return read_history(self._deployment).idle_since(
            time.monotonic() - STEADY_SECONDS, timed=expected.timed_progress
        )

    def _recover(self, healed_at):
        """Follow the runbook, and wait until all earlier messages have had their effect or nothing moves."""
        cutoff = healed_at
        fewest_pending = None
        progressed_at = time.monotonic()

        while True:
            if self._replay_if_reported():
                cutoff = progressed_at = time.monotonic()
                fewest_pending = None

            history = read_history(self._deployment)
            missing = self._losses.unexplained(history, cutoff, reported=self.result.replayed)
            pending = len(missing) + len(history.idle_since(cutoff)) + (not self._laboratory.is_ready())
            if pending == 0 or time.monotonic() > progressed_at + STALL_SECONDS:
                return history, missing

            if fewest_pending is None or pending < fewest_pending:
                fewest_pending = pending
                progressed_at = time.monotonic()
            time.sleep(1)

    def _replay_if_reported(self):
        """Run the command that the log names, and again if a later report goes further back."""
        if not self._scene.losses or not self._laboratory.loss_reports(self.began_at):
            return False
        if self._replayed_since is None:
            time.sleep(REACTION_SECONDS)
            self._reconciliation.check_before_replay()
        elif self._earliest_reported_time() >= self._replayed_since:
            return False

        since = self._earliest_reported_time()
        output = self._deployment.command("outbox", "replay", "--since", since, "--yes", "--app", APPLICATION)
        self._note(f"OPERATOR reliamq outbox replay --since {since}: {output}")
        self._replayed_since = since
        self.result.replayed = True
        return True

    def _earliest_reported_time(self):
        """A report that cannot tell the time leaves it to the operator, who knows when there last was no backlog."""
        times = [line.replay_since for line in self._laboratory.loss_reports(self.began_at)]
        return min(self._before_the_fault if reported == "TIME" else reported for reported in times)
