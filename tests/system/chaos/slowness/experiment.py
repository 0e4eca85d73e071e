"""Runs one fault against the running system, and judges it by the commit times in the service's own tables."""

import time
from collections import Counter
from contextlib import contextmanager
from itertools import pairwise

from tests.system.chaos.faults.definition import DATABASE
from tests.system.chaos.slowness.faults import SLOW_FAULTS
from tests.system.chaos.slowness.latency import text_in
from tests.system.chaos.slowness.result import SlownessResult
from tests.system.chaos.slowness.system import LOAD, RATE
from tests.system.scale import checker

MAX_PAUSE_SECONDS = 30
MAX_RESUME_SECONDS = 10
MAX_NORMAL_SECONDS = 60
RECOVERY_SECONDS = 180
NORMAL_WAIT_SECONDS = 2
"""The backlog is gone once no request waits for a client, and no order has waited this long for its effect."""
STEADY_SECONDS = 10
"""How long that must stay true."""
POLL_SECONDS = 3

COMMITS = """
    SELECT extract(epoch FROM pg_xact_commit_timestamp(events.xmin))::float8,
        coalesce(extract(epoch FROM pg_xact_commit_timestamp(effects.xmin))::float8, 'infinity')
    FROM events LEFT JOIN effects USING (number)
"""


class SlownessExperiment:
    def __init__(self, system, name, seed):
        self.result = SlownessResult(name, seed, load=LOAD)
        self._system = system
        self._deployment = system.deployment
        self._fault = SLOW_FAULTS[name]
        self._started_at = 0.0
        self._ended_at = 0.0

    def run(self):
        began_at = time.monotonic()
        problems_before = self._deployment.logged_problems()
        self._system.link.connections = []

        with self._fault.inject(self._system, self._fault.target, self._period):
            self._wait_until_normal()

        accepted = self._system.traffic.accepted()
        self._deployment.wait_for_effects(accepted)
        for kind, numbers in checker.wrong_effects(accepted, self._deployment.database.effects()).items():
            self._fail(f"{len(numbers)} effects are {kind}")

        self._judge_progress()
        self._judge_connections()
        self._report_problems(self._deployment.logged_problems() - problems_before)
        self.result.seconds = round(time.monotonic() - began_at)

    @contextmanager
    def _period(self):
        self._system.note(f"FAULT {self._fault.title}")
        self._started_at = time.time()
        yield
        self._ended_at = time.time()
        self._system.note("HEALED")

    def _wait_until_normal(self):
        late_until = self._ended_at
        while time.time() < late_until + STEADY_SECONDS + NORMAL_WAIT_SECONDS:
            if time.time() > self._ended_at + RECOVERY_SECONDS:
                self._fail(f"the backlog was not gone {RECOVERY_SECONDS} s after the fault")
                return

            self._deployment.run_for(POLL_SECONDS)
            now = time.time()
            waits = [(ordered_at, min(now, done_at)) for ordered_at, done_at in self._deployment.database.rows(COMMITS)]
            late = [until for since, until in waits if until - since > NORMAL_WAIT_SECONDS]
            late_until = max(late_until, self._system.traffic.queued_until, *late)

        self.result.normal_seconds = round(late_until - self._ended_at, 1)
        self._system.note("NORMAL")

    def _judge_progress(self):
        result = self.result
        start = self._started_at
        end = self._ended_at
        commits = self._deployment.database.rows(COMMITS)
        effect_times = sorted(done_at for _, done_at in commits)
        meanwhile = [done_at for done_at in effect_times if start < done_at < end]

        result.offered = round(RATE * (end - start))
        result.orders = sum(start < ordered_at < end for ordered_at, _ in commits)
        result.effects = len(meanwhile)
        result.resume_seconds = round(min(done_at for done_at in effect_times if done_at > end) - end, 1)
        by_period = Counter(int((done_at - start) // 5) for done_at in effect_times if start < done_at < time.time())
        self._system.note(f"effects in each 5 s: {[by_period[index] for index in range(max(by_period) + 1)]}")

        if self._fault.keeps_working:
            pauses = (later - earlier for earlier, later in pairwise([start, *meanwhile, end]))
            result.pause_seconds = round(max(pauses), 1)
            if result.pause_seconds > MAX_PAUSE_SECONDS:
                self._fail(f"no effect for {result.pause_seconds:.0f} s during the fault")

        if result.resume_seconds > MAX_RESUME_SECONDS:
            self._fail(f"effects resumed only after {result.resume_seconds:.0f} s")
        if (result.normal_seconds or 0) > MAX_NORMAL_SECONDS:
            self._fail(f"the backlog was gone only after {result.normal_seconds:.0f} s")

    def _judge_connections(self):
        if not self._system.link.connections:
            return

        closed = [connection for connection in self._system.link.connections if connection.was_closed_in_use]
        for description, count in Counter(connection.describe() for connection in closed).items():
            self._system.note(f"{count} x closed {description}")

        if self._fault.target == DATABASE:  # a pool may release an unused connection
            discarded = [connection for connection in self._system.link.connections if connection.is_cancel_request]
            discarded += [connection for connection in closed if connection.was_closed_before_answer]
        else:
            discarded = [connection for connection in closed if connection.is_lasting]

        for connection in discarded:
            self._system.note(f"DISCARDED {connection.describe()} … {text_in(connection.ending)}")
        self.result.discarded_connections = len(discarded)
        if self.result.discarded_connections:
            self._fail(f"{self.result.discarded_connections} connections were closed although they still answered")

    def _report_problems(self, problems):
        self.result.warnings = problems.total()
        for problem, count in problems.most_common(30):
            self._system.note(f"{count} x {problem}")

    def _fail(self, reason):
        self.result.failures.append(reason)
