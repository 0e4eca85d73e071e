"""Limits the CPU time of a server, as a container's quota does, with SIGSTOP and SIGCONT."""

import os
import signal
import time
from contextlib import contextmanager, suppress

import psutil

from tests.system.scale.traffic import repeating

STEP_SECONDS = 0.01
PERIOD_SECONDS = 0.1
"""As with a quota, a server cannot save more than one period's CPU time for later."""
DISCOVERY_SECONDS = 0.5


class Server:
    """The processes with some ids, and all their descendants."""

    def __init__(self, pids):
        self._roots = [psutil.Process(pid) for pid in pids]
        self._cpu_by_pid = dict.fromkeys(pids, 0.0)
        self._cpu_seconds = 0.0
        self._discovered_at = 0.0
        self._balance = 0.0
        self._is_stopped = False
        self._is_frozen = False

    def cpu_seconds(self):
        """Return the CPU time so far. Of a process that has exited, the time since the previous call is missing."""
        if time.monotonic() > self._discovered_at + DISCOVERY_SECONDS:
            self._discovered_at = time.monotonic()
            for child in (child for root in self._roots for child in root.children(recursive=True)):
                self._cpu_by_pid.setdefault(child.pid, 0.0)

        for pid, before in list(self._cpu_by_pid.items()):
            try:
                self._cpu_by_pid[pid] = time.clock_gettime(_cpu_clock_of(pid))
            except OSError:
                del self._cpu_by_pid[pid]
            else:
                self._cpu_seconds += self._cpu_by_pid[pid] - before
        return self._cpu_seconds

    @contextmanager
    def throttled(self, cores):
        """Let the server use this many cores on average."""
        previous_at = time.monotonic()
        previous_cpu = self.cpu_seconds()

        def step():
            nonlocal previous_at, previous_cpu
            now = time.monotonic()
            cpu = self.cpu_seconds()
            self._balance += cores * (now - previous_at) - (cpu - previous_cpu)
            self._balance = min(self._balance, cores * PERIOD_SECONDS)
            previous_at = now
            previous_cpu = cpu

            self._set_stopped(self._is_frozen or self._balance < 0)
            return STEP_SECONDS

        self._balance = 0.0
        try:
            with repeating(step):
                yield
        finally:
            self._set_stopped(False)

    @contextmanager
    def frozen(self):
        """Stop a throttled server completely."""
        self._is_frozen = True
        try:
            yield
        finally:
            self._is_frozen = False

    def _set_stopped(self, is_stopped):
        if is_stopped or self._is_stopped:  # a process may have been discovered since the others were stopped
            for pid in self._cpu_by_pid:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGSTOP if is_stopped else signal.SIGCONT)
        self._is_stopped = is_stopped


def _cpu_clock_of(pid):
    """Return what `clock_getcpuclockid` does on Linux."""
    return (~pid << 3) | 2
