"""Runs one fault against a running deployment: inject, hold, heal and recover."""

import random
import time
from datetime import UTC, datetime, timedelta

from tests.support.load import RATE
from tests.system.chaos.deployment import APPLICATION, LOAD
from tests.system.chaos.faults.definition import Scene
from tests.system.chaos.history import POLL_SECONDS, read_history
from tests.system.chaos.infrastructure.commands import SetupError
from tests.system.chaos.judge import Judge
from tests.system.chaos.laboratory import LAG_SECONDS, STEADY_SECONDS
from tests.system.chaos.reconciliation import ReconciliationJudge
from tests.system.chaos.result import Result

LONGEST_HOLD_SECONDS = 120 if RATE else 50
STALL_SECONDS = 100
"""Without any progress for this long after healing, the system counts as stalled."""
CATCH_UP_SECONDS = 180
MAX_FAILED_REPAIRS = 5
REACTION_SECONDS = 8
"""How long the operator waits for the reports of the other groups."""


class Experiment:
    def __init__(self, laboratory, fault, seed):
        self.result = Result(fault.name, seed, load=LOAD)
        self.began_at = time.monotonic()

        self._laboratory = laboratory
        self._deployment = laboratory.deployment
        self._losses = laboratory.losses
        self._note = laboratory.timeline.add
        self._fault = fault
        self._scene = Scene(self._deployment, laboratory.timeline, random.Random(f"{seed}/{fault.name}"))
        self._reconciliation = ReconciliationJudge(laboratory, self._scene, self.result, self.began_at)
        self._repaired_at = self.began_at
        self._failed_repairs = 0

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
        if RATE and not missing:
            history = self._catch_up()

        judge.check_load()
        judge.check_safety(history, missing)
        judge.check_liveness(history, healed_at)
        judge.check_logs(expected)
        self._reconciliation.check_after_recovery()
        if expected.progress:
            pause = history.longest_pause(started_at, ended_at, timed=expected.timed_progress)
            self.result.pause_seconds = round(pause, 1)

        # Otherwise each later reconciliation would check the deployment's whole history.
        if not self.result.failures:
            self._deployment.expire_sent_messages(created_before=verified_until)

        self.result.details = self._scene.details
        self.result.seconds = round(time.monotonic() - self.began_at)

    def _hold(self, expected, started_at):
        time.sleep(expected.seconds)
        while time.monotonic() < started_at + LONGEST_HOLD_SECONDS:
            if self._is_as_expected(expected):
                return
            time.sleep(POLL_SECONDS)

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
            if self._repair_if_reported():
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
            time.sleep(POLL_SECONDS)

    def _catch_up(self):
        """Require the handlers to keep up with the load, and not only the producer. Return the latest history."""
        deadline = time.monotonic() + CATCH_UP_SECONDS
        while True:
            cutoff = time.monotonic() - LAG_SECONDS
            history = read_history(self._deployment)
            late = self._losses.unexplained(history, cutoff, reported=self.result.replayed)
            if not late:
                return history
            if time.monotonic() > deadline:
                self.result.failures.append(f"the handlers do not catch up: {len(late)} effects are late or lost")
                return history
            time.sleep(POLL_SECONDS)

    def _repair_if_reported(self):
        """Run the command that the log names, and again after a later report or if a server could not be read."""
        reports = self._laboratory.loss_reports(self._repaired_at)
        if not self._scene.losses or not reports or self._failed_repairs >= MAX_FAILED_REPAIRS:
            return False

        time.sleep(REACTION_SECONDS)
        if not self.result.replayed:
            self._reconciliation.check_before_repair()
            self.result.replayed = True

        started_at = time.monotonic()
        arguments = reports[-1].repair_arguments
        try:
            output = self._deployment.command(*arguments.split(), "--yes", APPLICATION)
            self._repaired_at = started_at
        except SetupError as error:
            output = str(error)
            self._failed_repairs += 1

        self._note(f"OPERATOR reliamq {arguments}: {output.splitlines()[-1]}")
        return True
