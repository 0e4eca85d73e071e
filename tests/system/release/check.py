"""Runs steps of the release check on one unchanged commit, and records their results."""

import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress

from tests import ROOT
from tests.support.checkout import Checkout
from tests.support.load import RATE_VARIABLE, describe_shortfall
from tests.system.release import results

STOP_SECONDS = 30
IGNORED_VARIABLES = ("RELIAMQ_", "PYTEST_ADDOPTS", "PIP_CONSTRAINT", "UV_CONSTRAINT")
"""With these, the caller's environment would change what is checked."""


class ReleaseCheck:
    """The check of the current commit. It adds to the results of earlier runs on that commit."""

    def __init__(self, root=ROOT, output=results.OUTPUT):
        try:
            self._checkout = Checkout.read(root)
        except (FileNotFoundError, subprocess.CalledProcessError) as error:
            sys.exit(f"The release check needs Git, and must run in a clone: {getattr(error, 'stderr', error)}")
        if self._checkout.changes:
            sys.exit(f"The release check runs on a commit. Commit or stash these changes:\n{self._checkout.changes}")

        self._root = root
        self._folder = output / self._checkout.commit
        self._path = self._folder / "results.jsonl"
        self._deadline = time.monotonic() + results.LIMIT_MINUTES * 60

    def results(self):
        return results.read(self._path)

    def run(self, name, step):
        """Run a step, and return why it failed, or None."""
        if reason := self._reason_to_stop():
            sys.stderr.write(f"not run: {reason}\n")
            return reason

        attempt = len(list(self._folder.glob(f"{name}.*"))) + 1
        folder = self._folder / f"{name}.{attempt}"
        folder.mkdir(parents=True)
        sys.stderr.write(f"output: {folder / 'output.txt'}\n")
        result = results.StepResult(name, self._checkout.commit, attempt, step.load)
        results.append(self._path, result)  # an interrupted attempt must not leave an earlier pass in place

        started_at = time.time()
        failure = self._execute(step, folder)
        result.seconds = round(time.time() - started_at)
        self._keep_server_logs(folder, since=started_at)

        with suppress(FileNotFoundError):  # a step without figures fails below
            result.figures = step.read_figures(folder)
        if "slowest_rate" in result.figures:
            result.load = f"{result.figures['slowest_rate']} orders/s"

        result.failure = self._reason_to_stop() or failure or _check_figures(step, result.figures)
        results.append(self._path, result)
        sys.stderr.write(f"FAILED: {result.failure}\n" if result.failure else "passed\n")
        return result.failure

    def _reason_to_stop(self):
        if Checkout.read(self._root) != self._checkout:
            return "the working tree has changed during the check"
        if time.monotonic() >= self._deadline:
            return f"the check has exceeded its {results.LIMIT_MINUTES} minutes"
        return None

    def _execute(self, step, folder):
        environment = {name: value for name, value in os.environ.items() if not name.startswith(IGNORED_VARIABLES)}
        environment[RATE_VARIABLE] = str(step.rate)
        with (folder / "output.txt").open("w") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            process = subprocess.Popen(
                step.command(folder), cwd=self._root, env=environment, process_group=0, **streams
            )

        try:
            exit_code = process.wait(min(step.timeout_minutes * 60, self._deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            return f"it did not finish within {step.timeout_minutes} minutes"
        finally:
            _stop(process)
        return f"its command exited with {exit_code}" if exit_code else None

    def _keep_server_logs(self, folder, since):
        """Copy what the step has left in `build/server-logs`, where the next one would overwrite it."""
        build = self._root / "build"
        for log in build.glob("server-logs/**/*"):
            if log.is_file() and log.stat().st_mtime >= since:
                copy = folder / log.relative_to(build)
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(log, copy)


def _check_figures(step, figures):
    if not (figures.get("passed") or figures.get("orders")):
        return "it has checked nothing"
    achieved = figures.get("slowest_rate", 0)
    return describe_shortfall(achieved, step.rate) if achieved < step.rate else None


def _stop(process):
    """End a step that is still running. Its watchdog or its sandbox then ends its servers."""
    for number in (signal.SIGINT, signal.SIGKILL):
        if process.poll() is None:
            os.killpg(process.pid, number)
            with suppress(subprocess.TimeoutExpired):
                process.wait(STOP_SECONDS)
