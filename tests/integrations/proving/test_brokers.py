"""The user's command kills one broker at a time, and the broker is always restarted."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

import pytest

from reliamq.cli.proving.brokers import BrokerKiller
from reliamq.spi import ConfigurationError
from tests.support.forked_cli import run_forked
from tests.support.waiting import wait_until

CLUSTER = """\
import sys
verb, *name = sys.argv[1:]
with open({log!r}, "a") as log:
    log.write(" ".join([verb, *name]) + chr(10))
if verb == "list":
    print("one\\n\\ntwo")
if verb in {failing!r}:
    sys.exit("it would not " + verb)
if verb == "start":
    with open({log!r}, "a") as log:
        log.write("recovered" + chr(10))
"""


class Cluster:
    """A command that logs its arguments, and fails for the verbs in `failing`."""

    def __init__(self, folder: Path, *failing: str) -> None:
        self._log = folder / "log"
        script = folder / "cluster.py"
        script.write_text(CLUSTER.format(log=str(self._log), failing=failing))
        self.command = f"{sys.executable} -S '{script}'"

    @property
    def calls(self) -> list[str]:
        return self._log.read_text().splitlines() if self._log.exists() else []

    def killer(self, seed: int = 1) -> BrokerKiller:
        return BrokerKiller(self.command, every=0.01, seed=seed)


def wait_for_kills(killer: BrokerKiller, count: int) -> None:
    wait_until(lambda: len(killer.kills) >= count)


def test_no_broker_is_killed_before_the_previous_one_has_recovered(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    killer = cluster.killer()
    killer.start()
    wait_for_kills(killer, 5)
    killer.wait()

    assert not killer.is_active
    expected = [line for _, name in killer.kills for line in (f"kill {name}", f"start {name}", "recovered")]
    assert cluster.calls == ["list", *expected]
    assert {name for _, name in killer.kills} == {"one", "two"}


@pytest.mark.full
def test_the_seed_determines_which_brokers_are_killed(tmp_path: Path) -> None:
    chosen = []
    for _ in range(2):
        killer = Cluster(tmp_path).killer(seed=7)
        killer.start()
        wait_for_kills(killer, 4)
        killer.wait()
        chosen.append([name for _, name in killer.kills][:4])

    assert chosen[0] == chosen[1]


@pytest.mark.parametrize(("verb", "kills"), [("kill", 0), ("start", 1)])
def test_a_failed_command_is_reported_and_the_broker_is_restarted(tmp_path: Path, verb: str, kills: int) -> None:
    cluster = Cluster(tmp_path, verb)
    killer = cluster.killer()
    killer.start()
    wait_until(lambda: not killer.is_active)

    assert len(killer.kills) == kills
    assert cluster.calls[2].startswith("start ")
    with pytest.raises(ConfigurationError, match=f"{verb} (one|two)' exited with code 1: it would not {verb}"):
        killer.check()


INVALID_ARGUMENTS = {
    "--kill-broker /nowhere": "'/nowhere list' cannot be run: No such file or directory",
    "--kill-broker false": "'false list' exited with code 1",
    "--kill-broker true": "'true list' listed no brokers",
    "--kill-broker ''": "the command is empty",
    '--kill-broker "\'"': "cannot be parsed: No closing quotation",
    "--kill-broker-every 3": "requires --kill-broker",
    "--kill-broker 'echo 1'": "is a file, not a server; pass --broker",
}


@pytest.mark.parametrize("arguments", INVALID_ARGUMENTS)
def test_an_unusable_kill_command_is_refused_before_the_run(arguments: str, tmp_path: Path) -> None:
    words = ["prove", "--messages", "20", *shlex.split(arguments)]
    done = run_forked(words, folder=tmp_path, files=tmp_path)

    assert done.returncode == 2
    assert INVALID_ARGUMENTS[arguments] in done.stderr
    assert done.stderr.count("\n") == 1
