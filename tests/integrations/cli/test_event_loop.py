"""The event loop of workers and relays.

uvloop is not in the extra `dev`, because no other command test would then use asyncio's loop. These tests use a stub,
and `make interpreter WITH=uvloop` runs the commands on the real uvloop.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integrations.cli.test_run import log_of, running_worker
from tests.support.waiting import wait_until

UVLOOP = """
import asyncio
from pathlib import Path

class new_event_loop(asyncio.SelectorEventLoop):
    def run_forever(self):
        Path("ran on uvloop").touch()
        super().run_forever()
"""
STARTUP_MESSAGES = {"run": "consuming from", "relay": "relaying from"}


@pytest.mark.full
@pytest.mark.parametrize("command", ["run", "relay"])
@pytest.mark.parametrize(("setting", "is_used"), [("", True), ("uvloop = false\n", False)], ids=["default", "off"])
def test_an_installed_uvloop_is_used_unless_it_is_turned_off(
    folder: Path, command: str, setting: str, is_used: bool
) -> None:
    (folder / "uvloop.py").write_text(UVLOOP)
    (folder / "reliamq.toml").write_text(setting + (folder / "reliamq.toml").read_text())
    with running_worker(folder, command=command):
        wait_until(lambda: STARTUP_MESSAGES[command] in log_of(folder))
    assert (folder / "ran on uvloop").exists() is is_used
    assert ("the event loop is uvloop" in log_of(folder)) is is_used
