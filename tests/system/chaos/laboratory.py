"""A running deployment, and what can be observed of it from the outside."""

import re
import time

from tests.support.load import RATE
from tests.system.chaos.history import POLL_SECONDS, read_history
from tests.system.chaos.infrastructure.commands import wait_for
from tests.system.chaos.losses import Losses
from tests.system.chaos.monitor import Monitor
from tests.system.chaos.timeline import Timeline
from tests.system.chaos.workload.streams import LOAD_SWITCH

STEADY_SECONDS = 8
"""How long a state must last before it counts as the reaction to a fault."""
LAG_SECONDS = 10
"""The handlers have caught up when every older message has had its effect."""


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
        (self.deployment.records / LOAD_SWITCH).touch()

        ready_at = time.monotonic()
        wait_for(lambda: self._has_caught_up(ready_at), "the first effects", interval=POLL_SECONDS)
        if RATE:
            time.sleep(LAG_SECONDS)
            goal = f"the handlers to keep up with {RATE} orders a second, which needs two idle cores"
            wait_for(lambda: self._has_caught_up(time.monotonic() - LAG_SECONDS), goal, interval=POLL_SECONDS)

    def _has_caught_up(self, moment):
        """The producer starts first. Its backlog must not count against the first fault."""
        history = read_history(self.deployment)
        return not history.idle_since(moment) and not self.losses.unexplained(history, moment, reported=False)

    def is_ready(self):
        return all(monitor.ready for monitor in self.monitors.values())

    def still_ready(self, expected):
        """Return the hosts that should fail /readyz, but do not fail it steadily."""
        monitors = [self.monitors[host] for host in expected.unready]
        steady_since = time.monotonic() - STEADY_SECONDS
        return [monitor.host for monitor in monitors if monitor.ready or monitor.changed_at > steady_since]

    def silent_about_cause(self, expected, since):
        """Return the hosts that should have logged the cause of the fault, but have not."""
        if expected.cause is None:
            return []

        def names_cause(host):
            lines = self.monitors[host].lines_since(since)
            warnings = [line for line in lines if line.level != "info" and line.logger.startswith("reliamq")]
            return any(re.search(expected.cause, line.message, re.IGNORECASE) for line in warnings)

        if expected.unready:
            return [host for host in expected.unready if not names_cause(host)]
        return [] if any(map(names_cause, self.monitors)) else list(self.monitors)

    def loss_reports(self, since):
        lines = [line for monitor in self.monitors.values() for line in monitor.lines_since(since)]
        return [line for line in lines if line.repair_arguments]

    def application_pids(self):
        return {host: set(host.pids()) for host in [*self.monitors, self.deployment.producer]}
