"""The output of `reliamq audit` on a terminal with 80 columns."""

from __future__ import annotations

import json
from pathlib import Path

from tests.integrations.cli.conftest import Run

COMMAND = "kafka-configs.sh --bootstrap-server k1:9092 --entity-type topics --entity-name orders --add-config a=2"
APPLICATION = f"""
from reliamq import Reliamq
from reliamq.spi import Finding, Severity

class Audited(Reliamq):
    async def audit(self):
        why = "One broker alone confirms a message. When its disk is lost, so is the message."
        return [
            Finding(Severity.NOTE, "cluster", "racks", "[red]\\x1b[2J", "three", "A rack may fail.", "Name them."),
            Finding(Severity.LOSES, "topic orders", "min.insync.replicas", "1", "2", why,
                "{COMMAND}; then start its workers again."),
        ]

app = Audited()
"""


def test_a_finding_is_a_short_paragraph_with_its_command_on_a_line_of_its_own(run: Run, folder: Path) -> None:
    (folder / "audited.py").write_text(APPLICATION)
    (folder / "reliamq.toml").write_text('broker = "embedded:///broker.db"\n')

    done = run("audit", "audited:app")

    assert done.returncode == 1, done.stderr
    assert done.stdout.splitlines() == [
        "loses-messages:",
        "topic orders: min.insync.replicas is 1, but should be 2. One broker alone",
        "confirms a message. When its disk is lost, so is the message.",
        COMMAND,
        "then start its workers again.",
        "name: loses:topic-orders:min.insync.replicas",
        "",
        "note:",
        r"cluster: racks is [red]\x1b[2J, but should be three. A rack may fail.",
        "Name them.",
        "name: note:cluster:racks",
    ]


def test_an_accepted_finding_is_shown_without_failing_and_an_unused_name_is_reported(run: Run, folder: Path) -> None:
    (folder / "audited.py").write_text(APPLICATION)
    (folder / "reliamq.toml").write_text('broker = "embedded:///broker.db"\n')
    name = "loses:topic-orders:min.insync.replicas"
    env = {"RELIAMQ_ACCEPTED_FINDINGS": f"{name}, note:Cluster:rack, risks:topic-gone:retention.ms"}

    text = run("audit", "audited:app", env=env)
    listed = run("audit", "audited:app", "--json", env=env)

    assert (text.returncode, listed.returncode) == (0, 0), text.stderr
    assert "accepted:\ntopic orders: min.insync.replicas is 1" in text.stdout
    racks, replicas, misspelled, stale = json.loads(listed.stdout)
    assert (racks["severity"], replicas["severity"], replicas["name"]) == ("note", "accepted", name)
    assert misspelled["fix"] == "Remove it, or replace it with note:cluster:racks"
    assert (stale["subject"], stale["fix"]) == ("accepted finding risks:topic-gone:retention.ms", "Remove it.")
