"""Stores the interface of each release in `interfaces`, so that the interface check needs no Git history.

Each file has the entries that its release added or changed. After adding a commit to `RELEASES`, run
`python -m tests.system.upgrade.snapshots`.
"""

import json
from functools import cache
from pathlib import Path

from tests.system.upgrade.released import RELEASES, run_module

FOLDER = Path(__file__).parent / "interfaces"


@cache
def interface_of(version):
    """Inspect the source of a release, or of `today`."""
    return json.loads(run_module(version, "tests.system.upgrade.interface"))


def stored_interface(release):
    """Read the interface of a release from the snapshots."""
    interface = {}
    for earlier in RELEASES[: RELEASES.index(release) + 1]:
        interface |= json.loads((FOLDER / f"{earlier}.json").read_text("utf-8"))
    return interface


def write_snapshots():
    previous = {}
    for release in RELEASES:
        current = interface_of(release)
        changed = sorted(name for name in current if current[name] != previous.get(name))
        lines = ",\n".join(f"{json.dumps(name)}: {json.dumps(current[name])}" for name in changed)
        (FOLDER / f"{release}.json").write_text(f"{{\n{lines}\n}}\n", "utf-8")
        previous = current


if __name__ == "__main__":
    write_snapshots()
