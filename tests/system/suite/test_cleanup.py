"""No process or server data outlives a test run, however the run ends."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests import ROOT
from tests.support.run import is_running
from tests.support.waiting import wait_until

RUN = """
import subprocess, sys
from tests.support.run import supervised_run
from tests.support.servers.process import ServerProcess

with supervised_run() as folder:
    server = ServerProcess("without an environment", folder, ["env", "-i", "sleep", "600"])
    server.start()
    server.pause()
    child = subprocess.Popen(["sleep", "600"], start_new_session=True)
    print(server.pid, child.pid, folder, flush=True)
    sys.stdin.read()
"""


@pytest.mark.full
@pytest.mark.server
@pytest.mark.parametrize("ending", [None, signal.SIGINT, signal.SIGKILL], ids=["exit", "interrupt", "kill"])
def test_a_run_leaves_nothing_behind(ending):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", RUN], cwd=ROOT, text=True, start_new_session=True, **pipes) as run:
        *pids, folder = run.stdout.readline().strip().split(maxsplit=2)
        processes = [psutil.Process(int(pid)) for pid in pids]
        assert all(map(is_running, processes))

        if ending:
            os.killpg(run.pid, ending)

    wait_until(lambda: not Path(folder).exists())
    assert not any(map(is_running, processes))
