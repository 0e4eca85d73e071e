"""Extracts the commands and settings that reliamq recommends in its logs, errors, findings and health reports."""

from __future__ import annotations

import re

from tests.system.simulation.operations.terminal import accepts_risk

COMMAND = re.compile(r"`reliamq ([^`\n]+)`|'reliamq ([^'\n]+)'|[Rr]un: reliamq ([^;(\n]+)")
CONDITIONAL_REMOVAL = re.compile(r"'reliamq groups remove[^'\n]*'")
"""Without backticks, a removal is one of several options, and discards messages."""
GROUP_TO_DEPLOY = re.compile(r"Deploy '([\w-]+)' again")
BROKER_SETTING = re.compile(r"\b(broker|previous_broker) ?= ?[\"']([^\"']+)[\"']")


def commands_in(text: str) -> list[str]:
    """Return the command lines, without `reliamq`, that accept neither a loss nor a repeat."""
    found = COMMAND.findall(CONDITIONAL_REMOVAL.sub("", text))
    lines = ["".join(groups).strip(" .") for groups in found]
    return [line for line in dict.fromkeys(lines) if not accepts_risk(line)]


def changes_in(text: str) -> dict[str, str]:
    """Return the fields of a `Release` that the text asks for. The first value of each counts."""
    groups = [("group", name) for name in GROUP_TO_DEPLOY.findall(text)]
    return dict(reversed(BROKER_SETTING.findall(text) + groups))
