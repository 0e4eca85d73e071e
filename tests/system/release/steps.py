"""The steps of the release check. Each is a command of an existing suite, and a way to read its figures."""

import shlex
import sys
from dataclasses import dataclass
from xml.etree import ElementTree

from tests.support.selection import PARALLEL
from tests.system.chaos.runner import parse_result
from tests.system.scale.scenario import REAL

REQUIRED_RATE = 50
MOVES = {"kafka": "rabbitmq", "rabbitmq": "redis", "redis": "kafka"}
"""The old broker of the migration to each broker. Each is the source once, and the target once."""


@dataclass(frozen=True, kw_only=True)
class Step:
    """What all steps have in common.

    Attributes:
        rate: The orders per second that the step must have measured, or 0.
        load: Describes the load of a step without such a rate.
        timeout_minutes: Ends a step that hangs.
    """

    rate: int = 0
    load: str = ""
    timeout_minutes: float = 20


@dataclass(frozen=True)
class Cell(Step):
    """A cell of the fault-injection suite, on a deployment of its own."""

    broker: str
    fault: str

    def command(self, folder):
        options = [f"--brokers={self.broker}", f"--faults={self.fault}", f"--rate={self.rate}", f"--output={folder}"]
        return [sys.executable, "-m", "tests.system.chaos", *options]

    def read_figures(self, folder):
        result = parse_result((folder / self.broker / self.fault / "result.json").read_text())
        counts = ("orders", "lost", "duplicated", "out_of_order", "reported_lost")
        names = (*counts, "slowest_rate", "pause_seconds", "longest_wait_seconds")
        return {name: getattr(result, name) for name in names} if result.orders else {}


@dataclass(frozen=True)
class Pytest(Step):
    """A run of pytest. Its tests add figures with `record_testsuite_property`."""

    arguments: tuple[str, ...]

    def command(self, folder):
        return [sys.executable, "-m", *self._pytest(folder)]

    def read_figures(self, folder):
        suite = ElementTree.parse(folder / "junit.xml").find("testsuite")  # noqa: S314
        failed = int(suite.get("failures")) + int(suite.get("errors"))
        skipped = int(suite.get("skipped"))
        figures = {"passed": int(suite.get("tests")) - failed - skipped, "failed": failed, "skipped": skipped}
        return figures | {each.get("name"): float(each.get("value")) for each in suite.iter("property")}

    def _pytest(self, folder):
        arguments = [argument.format(folder=folder) for argument in self.arguments]
        return ["pytest", "-v", f"--junitxml={folder / 'junit.xml'}", *arguments]


class Oldest(Pytest):
    """`make oldest`, which runs pytest in an environment of its own."""

    def command(self, folder):
        return ["make", "oldest", f"PYTEST={shlex.join(self._pytest(folder))}"]


def _migration(old, new):
    test = f"tests/system/migration/test_production.py::test_a_move_with_a_backlog[{old}-{new}]"
    return Pytest(("--tier=soak", "--basetemp={folder}/logs", test), rate=REQUIRED_RATE)


def _scale(broker):
    test = f"tests/system/scale/test_system.py::test_steady_traffic_a_backlog_and_a_rolling_restart[{broker}]"
    return Pytest(("--part=scale", "-rA", test), load=f"{REAL.rate} requests/s offered", timeout_minutes=45)


STEPS = {
    **{f"migration-{new}": _migration(old, new) for new, old in MOVES.items()},
    **{f"restore-{broker}": Cell(broker, "broker-restore", rate=REQUIRED_RATE) for broker in MOVES},
    **{f"failover-{broker}": Cell(broker, "broker-failover", rate=REQUIRED_RATE) for broker in MOVES},
    **{f"scale-{broker}": _scale(broker) for broker in MOVES},
    "upgrade": Pytest(("--part=upgrade", *PARALLEL), timeout_minutes=45),
    "oldest": Oldest(PARALLEL),
    "installation": Pytest(("--tier=soak", "tests/system/docs/test_quickstart.py", "tests/system/release")),
}
"""In the order in which they run: those that are most likely to fail come first."""
