"""Runs one fault against a running deployment: inject, hold, heal, recover, judge."""

import random
import re
import time
from bisect import bisect_left
from datetime import UTC, datetime, timedelta

from tests.chaos.deployment import APPLICATION
from tests.chaos.faults.definition import Scene
from tests.chaos.history import read_history
from tests.chaos.infrastructure.commands import wait_for
from tests.chaos.losses import Losses
from tests.chaos.monitor import Monitor
from tests.chaos.result import Result
from tests.chaos.timeline import Timeline
from tests.chaos.workload.streams import STREAMS

LONGEST_HOLD_SECONDS = 50
STALL_SECONDS = 100
"""Without any progress for this long after healing, the system counts as stalled."""
STEADY_SECONDS = 8
LATE_REPORT_SECONDS = 60
REACTION_SECONDS = 8
"""How long the operator waits for the reports of the other groups."""
FLOOD_LINES_PER_MINUTE = 120


class Laboratory:
    """A deployment that runs one fault after another. Its processes are not restarted in between."""

    def __init__(self, deployment):
        self.deployment = deployment
        self.timeline = Timeline()
        self.losses = Losses()
        self.monitors = {host: Monitor(host, self.timeline) for host in deployment.services}

    def start(self):
        self.deployment.start()
        wait_for(self.is_ready, "the workers and relays to be ready")

        ready_at = time.monotonic()
        wait_for(lambda: self._has_caught_up(ready_at), "the first effects", interval=1)

    def _has_caught_up(self, moment):
        """The producer starts first. Its backlog must not count against the first fault."""
        history = read_history(self.deployment)
        return not history.idle_since(moment) and not self.losses.unexplained(history, moment, reported=False)

    def is_ready(self):
        return all(monitor.ready for monitor in self.monitors.values())


class Experiment:
    def __init__(self, laboratory, fault, seed):
        self.result = Result(fault.name, seed)
        self.began_at = time.monotonic()

        self._laboratory = laboratory
        self._deployment = laboratory.deployment
        self._monitors = laboratory.monitors
        self._losses = laboratory.losses
        self._note = laboratory.timeline.add
        self._fault = fault
        self._scene = Scene(self._deployment, laboratory.timeline, random.Random(f"{seed}/{fault.name}"))
        self._replayed_since = None
        self._before_the_fault = f"{datetime.now(UTC) - timedelta(seconds=30):%Y-%m-%dT%H:%M:%SZ}"

    def run(self):
        before = read_history(self._deployment)
        pids = self._application_pids()

        with self._fault.inject(self._scene) as expected:
            started_at = time.monotonic()
            self._note(f"FAULT {self._fault.title} (victims: {self._scene.worker}, {self._scene.relay})")
            self._hold(expected, started_at)
            self._judge_readiness(expected, started_at)
            ended_at = time.monotonic()
            self._note("HEALING")

        healed_at = time.monotonic()
        verified_until = datetime.now(UTC) - timedelta(seconds=5)
        self._note("HEALED")
        self._losses.allow(self._scene.losses)
        history, missing = self._recover(healed_at)

        self._judge_safety(before, history, missing)
        self._judge_liveness(history, healed_at, pids)
        self._judge_logs(expected)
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
        if self._still_ready(expected) or self._silent_about_cause(expected):
            return False
        return not (expected.progress and self._idle(expected))

    def _idle(self, expected):
        return read_history(self._deployment).idle_since(
            time.monotonic() - STEADY_SECONDS, timed=expected.timed_progress
        )

    def _still_ready(self, expected):
        monitors = [self._monitors[host] for host in expected.unready]
        steady_since = time.monotonic() - STEADY_SECONDS
        return [monitor.host for monitor in monitors if monitor.ready or monitor.changed_at > steady_since]

    def _silent_about_cause(self, expected):
        if expected.cause is None:
            return []

        def names_cause(host):
            lines = self._monitors[host].lines_since(self.began_at)
            warnings = [line for line in lines if line.level != "info" and line.logger.startswith("reliamq")]
            return any(re.search(expected.cause, line.message, re.IGNORECASE) for line in warnings)

        if expected.unready:
            return [host for host in expected.unready if not names_cause(host)]
        return [] if any(map(names_cause, self._monitors)) else list(self._monitors)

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

    def _loss_reports(self):
        lines = [line for monitor in self._monitors.values() for line in monitor.lines_since(self.began_at)]
        return [line for line in lines if line.replay_since]

    def _replay_if_reported(self):
        """Run the command that the log names, and again if a later report goes further back."""
        if not self._scene.losses or not self._loss_reports():
            return False
        if self._replayed_since is None:
            time.sleep(REACTION_SECONDS)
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
        times = [line.replay_since for line in self._loss_reports()]
        return min(self._before_the_fault if reported == "TIME" else reported for reported in times)

    def _judge_readiness(self, expected, started_at):
        lying = self._still_ready(expected)
        if lying:
            self.result.readiness_true = False
            self._fail(f"/readyz did not fail steadily during the fault on {lying}")
        elif expected.unready:
            changed_at = max(self._monitors[host].changed_at for host in expected.unready)
            self.result.unready_seconds = round(max(0, changed_at - started_at), 1)

    def _judge_safety(self, before, history, missing):
        result = self.result
        result.lost = len(missing)
        result.reported_lost = len(self._losses.accept(history, reported=result.replayed))

        for stream in STREAMS:
            result.produced += len(history.produced[stream.name]) - len(before.produced[stream.name])
            result.out_of_order += history.out_of_order(stream) - before.out_of_order(stream)
            if stream.transactional:
                result.duplicated += history.repeated(stream)
            else:
                result.repeated += history.repeated(stream) - before.repeated(stream)

        if missing:
            examples = [f"{name}/{entry.key} at {entry.at - self.began_at:.1f} s" for name, entry in missing[:8]]
            self._fail(f"{len(missing)} messages have no effect (lost or stalled), such as {', '.join(examples)}")
        if result.duplicated:
            self._fail(f"{result.duplicated} transactional effects are duplicated")
        if result.out_of_order and not self._scene.losses:
            self._fail(f"{result.out_of_order} effects are out of order")
        if phantoms := self._losses.phantoms(history):
            self._fail(f"{len(phantoms)} effects belong to orders that were never durably committed")

    def _judge_liveness(self, history, healed_at, pids):
        if idle := history.idle_since(healed_at):
            self._fail(f"stalled after healing: {', '.join(idle)}")
        else:
            self.result.resume_seconds = round(history.seconds_to_resume(healed_at), 1)

        for host, monitor in self._monitors.items():
            if not monitor.ready:
                self.result.readiness_true = False
                self._fail(f"{host} is not ready after healing")
            if (monitor.not_live_at or 0) > self.began_at:
                self._fail(f"{host} failed /livez, so it would have been restarted")

        for host, now in self._application_pids().items():
            if not self._scene.restarted and not pids[host] <= now:
                self._fail(f"a process on {host} has exited")

    def _judge_logs(self, expected):
        if expected.cause is not None:
            silent = self._silent_about_cause(expected)
            self.result.cause_logged = not silent
            if silent:
                self._fail(f"no warning names the {expected.cause} on {silent}")

        for host, monitor in self._monitors.items():
            times = [line.at for line in monitor.lines_since(self.began_at)]
            busiest = max((bisect_left(times, at + 60) - index for index, at in enumerate(times)), default=0)
            self.result.log_lines_per_minute = max(self.result.log_lines_per_minute, busiest)
            if busiest > FLOOD_LINES_PER_MINUTE:
                self._fail(f"{host} flooded its log: {busiest} lines in a minute")

        for line in self._loss_reports():
            if not self._scene.losses and line.at > self._losses.last_at + LATE_REPORT_SECONDS:
                self._fail(f"false alarm: {line.message}")
                break

    def _application_pids(self):
        return {host: set(host.pids()) for host in [*self._monitors, self._deployment.producer]}

    def _fail(self, reason):
        self.result.failures.append(reason)
