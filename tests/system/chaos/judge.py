"""Decides whether a cell has passed, and records its figures."""

import time
from bisect import bisect_left

from tests.support.load import RATE, describe_shortfall, slowest_rate
from tests.system.chaos.history import read_commit_times, read_history
from tests.system.chaos.workload.streams import STREAMS

LATE_REPORT_SECONDS = 60
RELAY_LINES_PER_MINUTE = 120
WORKER_LINES_PER_MINUTE = 180
"""20 for each of the nine consumer groups, which report a fault separately."""


class Judge:
    """Compares the deployment with its state before the fault, so it must be created before the injection."""

    def __init__(self, laboratory, scene, result, began_at):
        self._laboratory = laboratory
        self._monitors = laboratory.monitors
        self._losses = laboratory.losses
        self._scene = scene
        self._result = result
        self._began_at = began_at

        self._history_before = read_history(laboratory.deployment)
        self._pids_before = laboratory.application_pids()

    def check_readiness(self, expected, started_at):
        lying = self._laboratory.still_ready(expected)
        if lying:
            self._result.readiness_true = False
            self._fail(f"/readyz did not fail steadily during the fault on {lying}")
        elif expected.unready:
            changed_at = max(self._monitors[host].changed_at for host in expected.unready)
            self._result.unready_seconds = round(max(0, changed_at - started_at), 1)

    def check_load(self):
        now = time.monotonic()
        commit_times = read_commit_times(self._laboratory.deployment, self._began_at)
        self._result.orders = len(commit_times)
        self._result.slowest_rate = slowest_rate(commit_times, self._began_at, now)

        if self._result.slowest_rate < RATE:
            self._fail(describe_shortfall(self._result.slowest_rate, RATE))
        if RATE and self._result.paused_until_healed:
            self._fail("the healthy servers did not take over during the fault")

    def check_safety(self, history, missing):
        result = self._result
        before = self._history_before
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
            examples = [f"{name}/{entry.key} at {entry.at - self._began_at:.1f} s" for name, entry in missing[:8]]
            self._fail(f"{len(missing)} messages have no effect (lost or stalled), such as {', '.join(examples)}")
        if result.duplicated:
            self._fail(f"{result.duplicated} transactional effects are duplicated")
        if result.out_of_order and not result.replayed:
            self._fail(f"{result.out_of_order} effects are out of order")
        if phantoms := self._losses.phantoms(history):
            self._fail(f"{len(phantoms)} effects belong to orders that were never durably committed")

    def check_liveness(self, history, healed_at):
        self._result.longest_wait_seconds = round(history.longest_wait(self._began_at), 1)
        if idle := history.idle_since(healed_at):
            self._fail(f"stalled after healing: {', '.join(idle)}")
        else:
            self._result.resume_seconds = round(history.seconds_to_resume(healed_at), 1)

        for host, monitor in self._monitors.items():
            if not monitor.ready:
                self._result.readiness_true = False
                self._fail(f"{host} is not ready after healing")
            if (monitor.not_live_at or 0) > self._began_at:
                self._fail(f"{host} failed /livez, so it would have been restarted")

        for host, now in self._laboratory.application_pids().items():
            if not self._scene.restarted and not self._pids_before[host] <= now:
                self._fail(f"a process on {host} has exited")

    def check_logs(self, expected):
        if expected.cause is not None:
            silent = self._laboratory.silent_about_cause(expected, self._began_at)
            self._result.cause_logged = not silent
            if silent:
                self._fail(f"no warning names the {expected.cause} on {silent}")

        for host, monitor in self._monitors.items():
            times = [line.at for line in monitor.lines_since(self._began_at)]
            busiest = max((bisect_left(times, at + 60) - index for index, at in enumerate(times)), default=0)
            self._result.log_lines_per_minute = max(self._result.log_lines_per_minute, busiest)
            is_worker = host in self._laboratory.deployment.workers
            if busiest > (WORKER_LINES_PER_MINUTE if is_worker else RELAY_LINES_PER_MINUTE):
                self._fail(f"{host} flooded its log: {busiest} lines in a minute")

        for line in self._laboratory.loss_reports(self._began_at):
            if not self._scene.losses and line.at > self._losses.last_at + LATE_REPORT_SECONDS:
                self._fail(f"false alarm: {line.message}")
                break

    def _fail(self, reason):
        self._result.failures.append(reason)
